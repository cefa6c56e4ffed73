"""Forms the quorum of a job's ranks as soon as the members have joined.

This module applies the decision in ``quorum.py`` and replies to the waiting members. It also holds the state shared by
``group.py``, which handles rosters and requests, and ``group_failures.py``, which handles losses and faults.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from seamark._base.shortening import listed
from seamark._protocol.messages import Join, Member, QuorumAnswer, StoreAddress
from seamarkd.common.effects import Effect, Publish
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.incidents import Incidents
from seamarkd.lighthouse.membership import Membership
from seamarkd.lighthouse.quorum import Participant, QuorumOptions, compute_quorum
from seamarkd.lighthouse.recovery import Recovery
from seamarkd.lighthouse.requests import Requests
from seamarkd.lighthouse.session import Session
from seamarkd.lighthouse.stalls import Stalls

ABSENT_SHOWN = 4
STORE_WINDOW = 5.0
"""Seconds that an otherwise ready quorum waits for the TCPStore to move to another node.

The wait is bounded because the move may never happen, for instance if a drain is cancelled.
"""


class GroupQuorum:
    """Holds the shared state of a job's ranks and forms their quorums.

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
        self.events = events
        self.beat_of = beat_of
        self.reason = "no quorum was asked for yet"
        self.session = Session(floor)
        self.membership = Membership()
        self.requests = Requests(job, name)
        self.incidents = Incidents(name, events)
        self.recovery = Recovery()
        self.options = QuorumOptions()
        self.submission = ""
        """Distinguishes jobs of the same name; empty without a coordinator."""
        self.replaces_nodes = False
        """Whether the coordinator moves a lost node's members to other nodes, and the group admits newcomers."""
        self.stalls = Stalls()
        self.store = StoreAddress()
        self.store_node = ""
        self.store_lost = False
        """Whether the TCPStore's host is lost, so that a new quorum could not use the store."""
        self.store_ended = False
        """Whether the TCPStore is permanently gone because its host has rebooted."""
        self.store_expected_until = 0.0
        """The deadline for a new TCPStore while the job is leaving the current store's node.

        A quorum formed with the old store would be interrupted again when the new store arrives.
        """

    def answer_if_ready(self, now: float) -> list[Effect]:
        """Forms the quorum and replies to its members if it is ready. Otherwise ``reason`` says why not."""
        joins = self.requests.joins
        if not joins or self.session.done:
            return []
        if self.store_lost or self.store_ended:
            self.reason = f"waits for another TCPStore: node {self.store_node}, which hosted it, is gone"
            return []
        if self.recovery.running and len(joins) < len(self.membership.members):
            self.reason = self.recovery.sentence
            return []
        decision = compute_quorum(
            now=now,
            participants={
                member: Participant(member, waiter.since, commit_failures=request.commit_failures)
                for member, (waiter, request) in joins.items()
            },
            heartbeats=self.heartbeats(),
            previous=self.session.previous,
            options=self.options,
            expected=self.membership.expected,
        )
        self.reason = decision.reason
        if decision.members is None:
            self.reason = self._missing(joins.keys()) or decision.reason
            return []
        self.store_expected_until = min(self.store_expected_until, now + STORE_WINDOW)
        if now < self.store_expected_until:
            self.reason = f"waits for another TCPStore: the job is leaving node {self.store_node}, which hosts it"
            return []
        return self._answer(now, decision.members)

    def complete_if_all_returned(self, now: float) -> list[Effect]:
        """Ends the wrapped call if the function has returned on all active members."""
        completions = self.requests.completions
        if not completions or not (self.session.active or self.membership.living) <= completions.keys():
            return []
        self.session.done = True
        effects = self.requests.complete_all(self.session.call)
        return [*effects, Publish(self.job, self.events.completed(self.name, now))]

    def heartbeats(self) -> dict[str, float]:
        """Returns the time of each live member's join request or node heartbeat, whichever is later."""
        beats = {}
        for member in self.membership.living:
            joined = self.requests.joins.get(member)
            at = self.beat_of(self.membership.members[member].slot.node)
            beats[member] = max(joined[0].since if joined else -1.0, at if at is not None else -1.0)
        return {member: at for member, at in beats.items() if at >= 0}

    def _missing(self, joined: Collection[str]) -> str:
        """Returns a status message that lists the ranks that have not joined yet."""
        absent = [state.slot for member, state in self.membership.members.items() if member not in joined]
        if not absent:
            return ""
        names = listed((f"{slot.rank} on node {slot.node}" for slot in absent), ABSENT_SHOWN)
        needed = self.options.min_members
        short = f": {len(joined)} of the {needed} required ranks have joined" if len(joined) < needed else ""
        return f"waits for rank {names}{short}"

    def _answer(self, now: float, chosen: list[str]) -> list[Effect]:
        session = self.session
        joins = {member: self.requests.joins.pop(member) for member in chosen}
        requests = [request for _, request in joins.values()]
        generation = self.membership.generation
        quorum_id = session.advance(generation, chosen, requests)
        if self.submission and not self.replaces_nodes:
            self.membership.exclude_absent()
        members = sorted((self._member(request) for request in requests), key=lambda member: member.initial_rank)
        effects, incident = self.incidents.end()
        self.requests.completions.clear()
        self.stalls.forget_reports()
        answer = QuorumAnswer(
            job=self.job,
            group=self.name,
            recipients=[],
            quorum_id=quorum_id,
            generation=generation,
            iteration=session.iteration,
            restarts=session.restarts,
            members=members,
            store=self.store,
            call=session.call,
        )
        effects += self.requests.answer(answer, {member: waiter for member, (waiter, _) in joins.items()})
        event = self.events.quorum(
            self.name,
            quorum_id=quorum_id,
            generation=generation,
            iteration=session.iteration,
            restarts=session.restarts,
            members=members,
            answered_at=now,
            ended_iteration=incident.iteration if incident else -1,
            consequences=incident.consequences if incident else [],
        )
        return [*effects, Publish(self.job, event)]

    def _member(self, request: Join) -> Member:
        slot = self.membership.members[request.member].slot
        return Member(request.member, request.incarnation, slot.rank, slot.node, slot.local_rank, request.keys)
