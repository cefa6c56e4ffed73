"""Losses and faults of a job's ranks: which are published, and which members have to ask for a new quorum."""

from __future__ import annotations

import math

from seamark._base.shortening import listed
from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause, Join, MemberFaulted, MemberLost, MemberStalled, Slot, StoreLost
from seamarkd.common.detectors import COORDINATOR, IS_GONE, LOST_NODE, MISSED_HEARTBEATS, REBOOTED, UNKNOWN
from seamarkd.common.effects import Effect, Publish
from seamarkd.lighthouse.group_quorum import GroupQuorum
from seamarkd.lighthouse.incidents import fault, loss, store_fault
from seamarkd.lighthouse.membership import MemberState

PLACEMENT_WINDOW = 1.0
"""Seconds that a quorum waits for the coordinator to move a lost node's members to another node.

The decision normally takes milliseconds.
"""


class GroupFailures:
    """Handles reports of lost processes and of faults for the ranks of one job.

    Args:
        group: the state of the group, and its quorum.
    """

    def __init__(self, group: GroupQuorum) -> None:
        self._group = group

    # --- losses --------------------------------------------------------------------------------------------

    def lost(self, now: float, report: MemberLost) -> list[Effect]:
        """Handles a report that a member's process is dying or dead. Publishes at most one loss per incarnation."""
        group, membership, requests = self._group, self._group.membership, self._group.requests
        state = membership.reported(report)
        if state is None:
            return []
        membership.dead.add(report.incarnation)
        if not state.may_lose(report):
            if report.replacement and not state.incarnation:
                # The member was lost with its node. The node is back, and has replaced the worker meanwhile.
                membership.fill(now, state, report.replacement)
            return []
        state.lost = report.incarnation
        state.presumed = False
        answered = requests.answered.get(report.member)
        if answered is not None and answered.incarnation == report.replacement:
            # A late report to a restarted lighthouse: the last quorum already includes the replacement.
            return []
        was_awaited = report.member in requests.joins or report.member in membership.expected
        requests.joins.pop(report.member, None)
        membership.vacate(state)
        if report.replacement:
            membership.fill(now, state, report.replacement)
        elif group.replaces_nodes and report.cause.kind == "node":
            membership.expected[report.member] = now + PLACEMENT_WINDOW
        if report.cause.kind == "node" and report.detector not in LOST_NODE and state.slot.node == group.store_node:
            # The timeout starts only once all ranks have joined, because imports on a new node can be slow.
            group.store_expected_until = math.inf
        if group.session.done and report.cause.kind != "node":
            return []
        if report.cause.kind == "discarded":
            # The job's own rank assignment has left this member out: the others don't need it.
            group.session.active -= {report.member}
            return group.complete_if_all_returned(now) or group.answer_if_ready(now)
        if group.recovery.running:
            group.recovery.with_nodes.append((report, state.slot))
            return []
        return [*self._publish_loss(now, report, state.slot, was_awaited=was_awaited), *self._go_on(now)]

    def publish_kept(self, now: float) -> list[Effect]:
        """Publishes the node losses that were deferred during recovery, once the interrupted iteration is known."""
        kept, self._group.recovery.with_nodes = self._group.recovery.with_nodes, []
        return [effect for report, slot in kept for effect in self._publish_loss(now, report, slot, was_awaited=False)]

    def _go_on(self, now: float) -> list[Effect]:
        group = self._group
        return self.admit_newcomers(now) if group.incidents.current is None else group.answer_if_ready(now)

    def _publish_loss(self, now: float, report: MemberLost, slot: Slot, *, was_awaited: bool) -> list[Effect]:
        group, session, incidents = self._group, self._group.session, self._group.incidents
        incident = incidents.current
        # A member that has not entered the session yet interrupts no iteration.
        outside = session.active_in == group.membership.generation and report.member not in session.active
        if session.done or (incident is None and outside):
            return [incidents.publish(loss(now, report, slot, -1))]
        failure = loss(now, report, slot, session.iteration)
        if incident is not None and report.cause.kind == "stuck":
            # The member could not recover from this incident. The others are restarting already.
            incident.add(failure)
            return []
        published, opens = incidents.lost(now, session.iteration, failure)
        reset = group.requests.reset(f"{report.member} was lost") if opens or was_awaited else []
        return [published, *reset]

    def node_lost(self, now: float, node: str, detector: str, evidence: str = "") -> list[Effect]:
        """Marks all members on a lost node as lost.

        ``detector`` names the mechanism that detected the loss, and ``evidence`` what is known besides its silence.
        """
        group, effects = self._group, list[Effect]()
        # The coordinator knows whether a rebooted node has started another store already.
        group.store_lost = group.store_lost or (node == group.store_node != "" and detector != REBOOTED)
        # A node that has announced its workers has no others: they have ended, or were never started.
        has_not_told = detector != MISSED_HEARTBEATS or group.recovery.waits_for(node)
        for state in group.membership.on_node(node):
            lives = state.slot.member in group.membership.living
            if lives or (state.is_unheard and has_not_told):
                effects += self._lost_with_node(now, state, state.incarnation or UNKNOWN, detector, evidence)
                state.presumed = lives and detector != REBOOTED
        return effects

    def moved(self, now: float, slots: list[Slot]) -> list[Effect]:
        """Marks the live members of moved slots as lost.

        The new roster can arrive before the agent reports the drain.
        """
        membership = self._group.membership
        living = [membership.members[slot.member] for slot in slots if slot.member in membership.living]
        return [effect for one in living for effect in self._lost_with_node(now, one, one.incarnation, COORDINATOR)]

    def _lost_with_node(
        self, now: float, state: MemberState, incarnation: str, detector: str, evidence: str = ""
    ) -> list[Effect]:
        what = {REBOOTED: "has rebooted", COORDINATOR: "has left the job"}.get(detector, IS_GONE)
        what += f": {evidence}" if evidence else ""
        is_only_silent = detector not in (REBOOTED, COORDINATOR) and not evidence
        code = cause_codes.ONLY_SILENT if is_only_silent else cause_codes.OTHER
        report = MemberLost(
            request=0,
            job=self._group.job,
            generation=self._group.membership.generation,
            member=state.slot.member,
            incarnation=incarnation,
            cause=Cause(kind="node", text=f"node {state.slot.node} {what}", code=code),
            occurred_at=-1.0,
            detected_at=now,
            detector=detector,
        )
        return self.lost(now, report)

    def node_returned(self, now: float, node: str) -> list[Effect]:
        """Marks the job's TCPStore as usable again if it is hosted on a lost node that has re-registered."""
        group = self._group
        if not group.store_lost or node != group.store_node:
            return []
        group.store_lost = False
        return group.answer_if_ready(now)

    # --- faults --------------------------------------------------------------------------------------------

    def faulted(self, now: float, report: MemberFaulted) -> list[Effect]:
        """Handles a fault, such as an exception in the wrapped function, of a member that is alive and will rejoin."""
        group = self._group
        state = group.membership.members.get(report.member)
        if state is None or state.incarnation != report.incarnation:
            return []
        if report.iteration < 0 and report.cause.kind == "hang":
            # A hang outside the wrapper ends no iteration. The coordinator restarts all processes.
            return [Publish(group.job, group.events.failure(group.name, fault(now, report, state.slot)))]
        if group.session.done or report.iteration != group.session.iteration:
            return []
        published = group.incidents.faulted(now, fault(now, report, state.slot))
        if not published or report.cause.kind == "joined":
            # The members that wait are the newcomers: they need not ask again.
            return published
        return [*published, *group.requests.reset(f"{report.member} failed"), *group.answer_if_ready(now)]

    def stalled(self, now: float, report: MemberStalled) -> None:
        """Records what a member without progress does. The next `find_hang` judges all members at once."""
        group = self._group
        state = group.membership.members.get(report.member)
        if state is None or state.incarnation != report.incarnation:
            return
        if report.iteration == group.session.iteration:
            group.stalls.report(now, report)

    def find_hang(self, now: float) -> list[Effect]:
        """Interrupts the iteration if the members that are still in the wrapped function hang."""
        group = self._group
        if group.session.done or group.incidents.current is not None:
            group.stalls.forget_reports()
        if not group.stalls.has_reports:
            return []
        living = group.membership.living
        inside = [
            state
            for member, state in group.membership.members.items()
            if member in group.session.active and member in living and member not in group.requests.completions
        ]
        hang = group.stalls.find_hang(now, [state.slot for state in inside])
        if hang is None:
            return []
        # The incident names the first member until the ranks' stacks show the culprit.
        cause = Cause(kind="hang", text=hang.reason, code=cause_codes.JOB_HANG)
        return self._fault(now, inside[0].slot.member, inside[0].incarnation, cause)

    def store_lost(self, now: float, report: StoreLost) -> list[Effect]:
        """Switches to the replacement of a lost TCPStore, which interrupts the iteration on all members."""
        group = self._group
        if report.generation != group.membership.generation:
            return []
        if report.store == group.store:
            # Only the coordinator names the node. It has asked there, and the store runs.
            waited, group.store_ended = group.store_ended, group.store_ended and not report.node
            return group.answer_if_ready(now) if waited else []
        failure = store_fault(now, report, group.store.incarnation, group.session.iteration)
        group.store = report.store
        group.store_node = report.node or group.store_node
        group.store_lost = group.store_ended = False
        group.store_expected_until = 0.0
        published = [] if group.session.done else group.incidents.faulted(now, failure)
        reset = group.requests.reset("store failed") if published else []
        return [*published, *reset, *group.answer_if_ready(now)]

    def inject(self, now: float, member: str) -> list[Effect] | None:
        """Injects a test failure for ``member``, which then rejoins. Returns None if the member is not alive."""
        if member not in self._group.membership.living:
            return None
        incarnation = self._group.membership.members[member].incarnation
        return self._fault(now, member, incarnation, Cause(kind="injected", text="injected failure"))

    def fault_of(self, now: float, request: Join) -> list[Effect]:
        """Infers a fault when an active member asks for the next quorum although no fault was reported.

        Either its fault report was lost, or the previous lighthouse's quorum reply never reached it. The other members
        may be blocked on it in a collective. The first request of a new generation is not a fault, because that process
        never took part in the previous generation's iteration.
        """
        group, session = self._group, self._group.session
        if group.incidents.current is not None or group.recovery.running:
            return []
        if session.active_in != group.membership.generation or request.member not in session.active:
            return []
        cause = Cause(
            kind="exception",
            text="left the iteration; its failure report never reached the lighthouse",
            communication=True,
        )
        return self._fault(now, request.member, request.incarnation, cause)

    def admit_newcomers(self, now: float) -> list[Effect]:
        """Interrupts the running iteration once missing members have joined, so that all restart together.

        A single interruption admits all expected newcomers. Newcomers keep waiting if the job's policy does not replace
        nodes, or if the wrapped function has already returned on some members.
        """
        group, session, membership, joins = (
            self._group,
            self._group.session,
            self._group.membership,
            self._group.requests.joins,
        )
        if not group.replaces_nodes or group.incidents.current is not None or group.recovery.running:
            return []
        if group.requests.completions or session.fresh:
            return []
        inside = session.active & membership.living if session.active_in == membership.generation else frozenset()
        newcomers = joins.keys() - session.active
        coming = any(now < at for member, at in membership.expected.items() if member not in inside)
        if not newcomers or coming or not inside - joins.keys():
            return []
        first, *_ = states = sorted(
            (membership.members[member] for member in newcomers), key=lambda state: state.slot.rank
        )
        ranks = listed(state.slot.rank for state in states)
        cause = Cause(kind="joined", text=f"{'ranks' if len(states) > 1 else 'rank'} {ranks} joined")
        return self._fault(now, first.slot.member, first.incarnation, cause)

    def interrupt_cut_off(self, now: float) -> list[Effect]:
        """Publishes a fault for members that were unreachable while the others advanced to a later iteration."""
        group = self._group
        if group.recovery.running:
            return []
        failures = group.recovery.cut_off(now, group.session.iteration, group.membership, group.session.active)
        return [Publish(group.job, group.events.failure(group.name, failure)) for failure in failures]

    def _fault(self, now: float, member: str, incarnation: str, cause: Cause) -> list[Effect]:
        iteration = self._group.session.iteration
        return self.faulted(now, MemberFaulted(self._group.job, member, incarnation, iteration, cause, now))
