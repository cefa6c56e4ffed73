"""Handles the rosters and member requests for the group formed by a job's ranks.

``group_failures.py`` handles losses and faults, and ``group_quorum.py`` forms quorums. ``membership.py`` tracks the
members, ``session.py`` their current iteration, and ``requests.py`` their pending requests. ``incidents.py`` merges
related failures into one incident, and ``recovery.py`` rebuilds the state after a lighthouse restart.
"""

from __future__ import annotations

from collections.abc import Callable

from seamark._protocol.messages import (
    Complete,
    GroupMember,
    GroupStatus,
    Join,
    LastQuorum,
    MemberLost,
    MemberStarted,
    QuorumAnswer,
    Roster,
    StoreLost,
)
from seamarkd.common.effects import Effect, Send
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.group_failures import GroupFailures
from seamarkd.lighthouse.group_quorum import GroupQuorum
from seamarkd.lighthouse.quorum import QuorumOptions
from seamarkd.lighthouse.recovery import follow_replacements
from seamarkd.lighthouse.requests import Waiter, refused

HEARTBEAT_TIMEOUT = 5.0
"""Seconds without a heartbeat after which a quorum treats a member as unhealthy (torchft's default)."""
INTRODUCTION_TIME = 15.0
"""Seconds that the nodes of a running job have to register with a restarted lighthouse.

This exceeds the ten seconds that a crashed agent has to come back (``AGENT_GRACE``).
"""


class Group:
    """The ``ranks`` group of a job.

    Args:
        job: the job's name.
        name: the group's name.
        events: the job's numbered events.
        floor: exclusive lower bound for quorum ids (the daemon's epoch in the upper bits).
        beat_of: last heartbeat of a node, in seconds of the same clock as ``now``.
    """

    def __init__(
        self, job: str, name: str, events: EventLog, floor: int, beat_of: Callable[[str], float | None]
    ) -> None:
        self.job = job
        self.name = name
        self.aborted = ""
        """The reason a worker gave for aborting a job that has no coordinator. Empty if not aborted."""
        self.saw_all_rosters = True
        """Whether this lighthouse has seen every roster of the job, and so knows every node it has used."""
        self.quorum = GroupQuorum(job, name, events, floor, beat_of)
        self.failures = GroupFailures(self.quorum)
        self.session = self.quorum.session
        self.membership = self.quorum.membership
        self._requests = self.quorum.requests
        self._recovery = self.quorum.recovery
        self._introductions_until: float | None = None
        """The deadline after which roster nodes that have not registered count as missing."""

    @property
    def roster(self) -> tuple[int, int]:
        """The generation and placement number of the current roster."""
        return self.membership.generation, self.membership.placement

    @property
    def over(self) -> bool:
        """Whether the job has completed or was ended."""
        return self.session.done or bool(self.aborted)

    def has_part(self, node: str) -> bool:
        """Returns whether ``node`` hosts the job's TCPStore or was ever assigned one of its members."""
        return node in self.membership.places or node == self.quorum.store_node

    def needs(self, node: str) -> bool:
        """Returns whether live members run on ``node`` or depend on a TCPStore hosted there."""
        living = self.membership.living
        on_node = any(state.slot.member in living for state in self.membership.on_node(node))
        return on_node or (bool(living) and node == self.quorum.store_node)

    def runs_elsewhere(self, incarnation: str, node: str) -> bool:
        """Whether a member's process of this incarnation is on another node."""
        states = self.membership.members.values()
        return any(state.incarnation == incarnation and state.is_elsewhere(node) for state in states)

    def is_elsewhere(self, member: str, incarnation: str, node: str) -> bool:
        """Returns whether this incarnation of ``member`` is known to be on a node other than ``node``."""
        state = self.membership.members.get(member)
        return state is not None and state.incarnation == incarnation != "" and state.is_elsewhere(node)

    def store_is_elsewhere(self, node: str) -> bool:
        """Whether the TCPStore is known to be on another node."""
        return self.quorum.store_node not in ("", node)

    # --- rosters -------------------------------------------------------------------------------------------

    def set_roster(self, now: float, roster: Roster) -> list[Effect]:
        """Applies a roster.

        A new generation replaces all members, a new placement moves some of them, and an already known roster is
        ignored.
        """
        generation, placement = self.roster
        if roster.generation == generation and roster.placement > placement:
            return self._place(now, roster)
        if roster.generation <= generation:
            return []
        is_first = (roster.generation, roster.placement, roster.running) == (0, 0, False)
        self.saw_all_rosters = self.saw_all_rosters and (generation >= 0 or is_first)
        quorum = self.quorum
        quorum.replaces_nodes = roster.policy == "replace" and bool(roster.submission)
        quorum.submission = roster.submission
        quorum.store = roster.store
        quorum.store_node, quorum.store_lost, quorum.store_ended = roster.store_node, False, False
        quorum.store_expected_until = 0.0
        quorum.options = QuorumOptions(roster.min_members, roster.join_timeout, HEARTBEAT_TIMEOUT)
        self.session.renew(roster)
        self.membership.renew(now, roster, HEARTBEAT_TIMEOUT if roster.running else roster.start_timeout)
        unheard = {slot.node for slot in roster.slots} if roster.running else set()
        # If the ranks resumed while a node's state is still unknown, its loss would interrupt them a second time.
        self._recovery.begin(unheard, now + (INTRODUCTION_TIME if roster.submission else HEARTBEAT_TIMEOUT))
        self._introductions_until = now + INTRODUCTION_TIME if roster.running else None
        return self._requests.refuse_all("a newer generation of this job has been started")

    def _place(self, now: float, roster: Roster) -> list[Effect]:
        effects: list[Effect] = []
        moves = self.membership.moves(roster)
        for slot in moves:
            sentence = f"{slot.member} has moved to node {slot.node}: this process must exit"
            effects += self._requests.refuse_one(slot.member, sentence)
        effects += self.failures.moved(now, moves)
        self.membership.place(now, roster)
        if self.recovering:
            self._recovery.keep_only({slot.node for slot in roster.slots})
            effects += self._finish_recovery(now)
        return [*effects, *self.quorum.answer_if_ready(now)]

    def started(self, now: float, report: MemberStarted) -> list[Effect]:
        """Registers a worker that has just started, or that an agent re-announces after a lighthouse restart."""
        if not self.recovering:
            self._recovery.forget_empty_nodes(now)
        self.membership.started(now, report)
        return self.failures.interrupt_cut_off(now)

    def node_lost(self, now: float, node: str, detector: str, evidence: str = "") -> list[Effect]:
        """Marks all members on a lost node as lost; see `GroupFailures.node_lost`."""
        effects = self.failures.node_lost(now, node, detector, evidence)
        if self._recovery.waits_for(node):
            self._recovery.heard(node)
            effects += self._finish_recovery(now)
        return effects

    def missing_nodes(self, now: float) -> list[str]:
        """Returns the roster's nodes that did not register in time after a lighthouse restart."""
        if self._introductions_until is None or now < self._introductions_until:
            return []
        membership = self.membership
        missing = [
            node
            for node in membership.nodes
            if self.quorum.beat_of(node) is None and any(state.is_unheard for state in membership.on_node(node))
        ]
        if not missing:
            self._introductions_until = None
        return missing

    def end(self) -> None:
        """Clears the live and expected members, pending requests and active failures when the job ends."""
        self.membership.end()
        self._requests.clear()
        self.quorum.incidents.clear()
        self.quorum.stalls.forget_reports()
        self._recovery.begin(set(), 0.0)
        self._introductions_until = None

    # --- after a start of the lighthouse -------------------------------------------------------------------

    @property
    def recovering(self) -> bool:
        """Whether the group is still learning its iteration after a lighthouse restart.

        Failures can't be published until then.
        """
        return self._recovery.running

    def recover(self, now: float, last: LastQuorum) -> list[Effect]:
        """Handles a node's report of the last quorum that its workers saw, after a lighthouse restart."""
        generation, _ = self.roster
        if last.generation > generation or not self.has_part(last.node):
            return []
        if self._recovery.waits_for(last.node):
            # The node announces its workers next.
            self.membership.expect_unheard(last.node, now + HEARTBEAT_TIMEOUT)
        self._recovery.heard(last.node)
        if last.generation == generation and last.members:
            self._recovery.was_in(now, last.node, last.iteration)
            self.session.recover(last)
        return self._finish_recovery(now)

    def defer(self, report: MemberLost | StoreLost) -> None:
        """Defers a loss report until the interrupted iteration is known. The agent keeps resending it until then."""
        if isinstance(report, StoreLost) or report.member in self.membership.members:
            self._recovery.defer(report)

    def _finish_recovery(self, now: float) -> list[Effect]:
        if self.recovering:
            return []
        failures = self.failures
        effects = failures.publish_kept(now)
        deferred = self._recovery.take_deferred()
        for report in follow_replacements(deferred, self.membership, self._requests.answered.keys()):
            effects += (
                failures.lost(now, report) if isinstance(report, MemberLost) else failures.store_lost(now, report)
            )
        for _, request in list(self._requests.joins.values()):
            effects += failures.fault_of(now, request)
        return [*effects, *failures.interrupt_cut_off(now), *self.quorum.answer_if_ready(now)]

    # --- requests of members -------------------------------------------------------------------------------

    def join(self, now: float, route: bytes, request: Join) -> list[Effect]:
        """Handles a member's request to join the next quorum, and forms the quorum if it is ready."""
        refusal = self._refusal(route, request)
        if refusal is not None:
            return refusal
        requests = self._requests
        waiter = Waiter(route, request.request, request.incarnation, now)
        if self.session.has_completed(request.call):
            return [requests.complete_one(request.member, waiter, request.call)]
        begun = self._begin_call(now, request.call)
        answered = requests.answered.get(request.member)
        if answered is not None and answered.incarnation == request.incarnation:
            if request.request < answered.request:
                return begun
            answer = self._answer_in_force()
            if request.request == answered.request and answer is not None:
                return [*begun, requests.answer_again(answer, request.member, waiter)]
        requests.take(waiter, request)
        self.membership.expected.pop(request.member, None)
        effects = [*begun, *self.failures.fault_of(now, request), *self.failures.admit_newcomers(now)]
        return [*effects, *self.quorum.answer_if_ready(now)] if self._may_be_complete(now) else effects

    def _begin_call(self, now: float, call: int) -> list[Effect]:
        """Starts a new call of the wrapped function when its first member joins, and expects all live members."""
        if call <= self.session.call:
            return []
        effects = self._requests.complete_all(self.session.call)
        self.session.begin_call(call)
        self.quorum.incidents.current = None
        self.membership.expect_all(now)
        return effects

    def _may_be_complete(self, now: float) -> bool:
        """Cheaply checks whether a quorum is possible, to avoid computing the full decision on every join."""
        joined, previous = len(self._requests.joins), self.session.previous
        if previous is not None and joined >= len(previous.members):
            return True
        on_their_way = any(now < deadline for deadline in self.membership.expected.values())
        return not on_their_way and joined >= len(self.membership.living)

    def _answer_in_force(self) -> QuorumAnswer | None:
        answer = self._requests.last_answer
        if answer is None or answer.iteration != self.session.iteration or self.quorum.incidents.current is not None:
            return None
        return answer

    def complete(self, now: float, route: bytes, request: Complete) -> list[Effect]:
        """Records that the wrapped function returned on a member, and replies once it has on all active members."""
        refusal = self._refusal(route, request)
        if refusal is not None:
            return refusal
        waiter = Waiter(route, request.request, request.incarnation, now)
        if self.session.has_completed(request.call):
            return [self._requests.complete_one(request.member, waiter, request.call)]
        if request.iteration > self.session.iteration or self.recovering:
            # An earlier lighthouse answered that quorum. The agents will say who was in it and who was lost since, and
            # the member asks again.
            return []
        if request.iteration != self.session.iteration or self.quorum.incidents.current is not None:
            reason = f"iteration {request.iteration} was aborted before all members had completed it"
            return [self._requests.reset_one(request.member, waiter, reason)]
        self._requests.completions[request.member] = waiter
        return self.quorum.complete_if_all_returned(now)

    def _refusal(self, route: bytes, request: Join | Complete) -> list[Effect] | None:
        """Validates a request. Returns None to accept it, a refusal to reject it, or an empty list to ignore it."""
        generation, _ = self.roster
        state = self.membership.members.get(request.member)
        if state is None:
            sentence = f"{request.member} is not in the roster of job {self.job}"
            return [Send(route, refused(request, "UNKNOWN_MEMBER", sentence))]
        if request.generation < generation or request.incarnation in self.membership.dead:
            sentence = f"{request.member} was replaced by a newer process of job {self.job}: this process must exit"
            return [Send(route, refused(request, "STALE_GENERATION", sentence))]
        if request.generation > generation or request.incarnation != state.incarnation:
            # The lighthouse has not received the roster, or the start of this process, yet. The member asks again.
            return []
        return None

    # --- time ----------------------------------------------------------------------------------------------

    @property
    def waits(self) -> bool:
        """Whether a timeout is pending: for a join request, for recovery, or for a fault that is being held back."""
        return bool(self._requests.joins) or self.recovering or self.quorum.incidents.held

    def tick(self, now: float) -> list[Effect]:
        """Processes expired deadlines: held-back faults, join timeouts and the recovery timeout."""
        effects: list[Effect] = []
        if self.recovering and now >= self._recovery.until:
            self._recovery.give_up()
            effects += self._finish_recovery(now)
        effects += self.quorum.incidents.due(now)
        return [*effects, *self.failures.admit_newcomers(now), *self.quorum.answer_if_ready(now)]

    def status(self, now: float) -> GroupStatus:
        """Returns the group's current quorum, live members and active failures."""
        beats = self.quorum.heartbeats()
        members = self.membership.members
        return GroupStatus(
            job=self.job,
            group=self.name,
            quorum_id=self.session.quorum_id,
            reason=self.quorum.reason,
            settled=not self.recovering and all(state.incarnation for state in members.values() if not state.lost),
            members=[
                GroupMember(
                    member=member,
                    incarnation=state.incarnation,
                    node=state.slot.node,
                    beat_age=max(0.0, now - beats.get(member, now)),
                    step=-1,
                    joined=member in self._requests.joins,
                )
                for member, state in members.items()
                if member in self.membership.living
            ],
            failures=list(self.quorum.incidents.in_force.values()),
        )
