"""Forms the quorums of a job's replica groups (the ``replicas`` group).

``replica_members.py`` tracks live members, ``replica_requests.py`` tracks pending requests, and ``quorum.py`` makes the
decision. A member is lost when its heartbeat times out, when it leaves, or when its process is found dead. While a
quorum waits for members to join, the lighthouse probes them. A refused connection shows that the process has exited,
without waiting for the heartbeat timeout.
"""

from __future__ import annotations

from msgspec import Struct

from seamark._base.shortening import listed
from seamark._protocol.messages import (
    REPLICAS,
    Acknowledged,
    BeatAnswer,
    Cause,
    FailureEvent,
    GroupMember,
    GroupStatus,
    Refused,
    Replica,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaWithdraw,
)
from seamarkd.common.effects import Effect, ProbeMember, ProbeResult, Publish, Send, Wake
from seamarkd.lighthouse.events import EventLog
from seamarkd.lighthouse.failure_tick import TIMEOUT_TEXT, failure_tick
from seamarkd.lighthouse.quorum import (
    Decision,
    Participant,
    PreviousQuorum,
    QuorumOptions,
    compute_quorum,
    next_quorum_id,
)
from seamarkd.lighthouse.replica_members import ReplicaMembers, failure
from seamarkd.lighthouse.replica_requests import ReplicaRequests, Waiting

PROBE_AFTER = 0.02
"""Seconds that a quorum waits for live members to join before the lighthouse probes them."""
PROBE_AGAIN = 0.02
"""Seconds between probe rounds. A dead process's sockets close only after the kernel has freed its memory."""
PROBE_COST = 2e-5
"""Upper estimate of one probe's cost in seconds, used to space out probe rounds in large groups."""
PROBES_AT_ONCE = 64
JUST_STARTED = "this lighthouse was just started: it is waiting for the replica groups to reconnect"


class ReplicaOptions(Struct, frozen=True):
    """The lighthouse's own limits for replica groups, in members and seconds. Defaults: torchft's."""

    min_members: int = 1
    join_timeout: float = 60.0
    heartbeat_timeout: float = 5.0
    failure_tick: float = 1.0


class ReplicaGroup:
    """The replica groups of one job.

    Args:
        job: the job's name.
        events: the job's numbered events.
        floor: exclusive lower bound for quorum ids (the daemon's epoch in the upper bits, and forgotten quorums).
        settles_at: the time, in seconds, until which a restarted lighthouse may not know all members yet.
        options: the minimum quorum size and the timeouts.
    """

    def __init__(self, job: str, events: EventLog, floor: int, settles_at: float, options: ReplicaOptions) -> None:
        self.job = job
        self.reason = "no quorum was asked for yet"
        self.members = ReplicaMembers(job, events, options.heartbeat_timeout)
        self.requests = ReplicaRequests(job)
        self._events = events
        self._floor = floor
        self._settles_at = settles_at
        self._options = options
        self._previous: PreviousQuorum | None = None
        self._participants: list[Replica] = []
        self._processes: frozenset[str] = frozenset()
        """The incarnations in the last quorum; empty if an earlier lighthouse answered it."""
        self._broken = False
        """Whether a member of the last quorum has since been lost or has missed the quorum reply."""
        self._expected: dict[str, float] = {}
        self._gave_up: set[str] = set()
        """The members whose callers have stopped waiting since the last quorum."""
        self._tick_due = 0.0
        self._probe_at = 0.0

    # --- members -------------------------------------------------------------------------------------------

    def beat(self, now: float, route: bytes, beat: ReplicaBeat) -> list[Effect]:
        """Handles a replica group's heartbeat, registering the sender as a member if it is new."""
        effects, living = self.members.hear(now, route, beat.replica_id, beat.incarnation, beat.address)
        if living is None:
            return effects
        self._expected.pop(beat.replica_id, None)
        living.step = beat.step
        effects += self.members.push_again(now, living, beat.seen)
        if beat.waiting == 0:
            effects += [Send(route, event) for event in self._absent_in_step(now, beat)]
        waiting = self.requests.joins.get(beat.replica_id)
        if waiting is not None and (beat.waiting == 0 or beat.waiting > waiting.request.request):
            del self.requests.joins[beat.replica_id]  # the caller has given up, and its withdrawal was lost
        return [*effects, Send(route, BeatAnswer(self._events.epoch, beat.sequence, known=True))]

    def probed(self, now: float, replica_id: str, incarnation: str, result: ProbeResult) -> list[Effect]:
        """Handles the result of probing a member. ``refused`` means that its process has exited."""
        known = self.members.living.get(replica_id)
        if known is None or known.incarnation != incarnation:
            return []
        if result == "accepted":
            self.members.accepted(now, replica_id)
            return []
        if result != "refused":
            return []
        text = f"its process is gone: nothing listens on {known.address} any more"
        effects = self._lose(now, {replica_id: Cause(kind="gone", text=text)}, "probe")
        newcomer = self.requests.newcomers.pop(replica_id, None)
        return [*effects, *self.join(now, newcomer.route, newcomer.request)] if newcomer else effects

    def leave(self, now: float, route: bytes, leave: ReplicaLeave) -> list[Effect]:
        """Removes a member that is shutting down cleanly."""
        known = self.members.living.get(leave.replica_id)
        effects: list[Effect] = []
        if known is not None and known.incarnation == leave.incarnation:
            effects = self._lose(now, {leave.replica_id: Cause(kind="left", text=leave.reason)}, "manager")
        self.members.end(now, leave.incarnation)
        return [*effects, Send(route, Acknowledged(leave.request))]

    def process_lost(self, now: float, incarnation: str, cause: Cause, detector: str) -> list[Effect]:
        """Marks as lost all replica groups whose managers ran in a worker process that an agent saw die."""
        gone = {
            member: living.incarnation
            for member, living in self.members.living.items()
            if living.incarnation.partition("#")[0] == incarnation
        }
        for departed in gone.values():
            self.members.end(now, departed)
        return self._lose(now, dict.fromkeys(gone, cause), detector) if gone else []

    def inject(self, now: float, member: str) -> list[Effect] | None:
        """Injects a test failure for ``member``. Returns None if there is no such live member."""
        if member not in self.members.living:
            return None
        return self._lose(now, {member: Cause(kind="injected", text="injected failure")}, "operator")

    def _lose(self, now: float, causes: dict[str, Cause], detector: str) -> list[Effect]:
        """Publishes the loss of these members; those that wait have to join again."""
        effects: list[Effect] = []
        for member, cause in causes.items():
            self.requests.joins.pop(member, None)
            if self.members.living[member].incarnation in self._processes:
                self._break_quorum()
            effects += self.members.lose(now, member, cause, detector)
        why = listed(sorted(causes)) + (" was lost" if len(causes) == 1 else " were lost")
        return [*effects, *self.requests.reset(why)]

    def _break_quorum(self) -> None:
        if not self._broken:
            self._broken = True
            self.requests.invalidate_answer()

    # --- requests ------------------------------------------------------------------------------------------

    def join(self, now: float, route: bytes, request: ReplicaJoin) -> list[Effect]:
        """Handles a member's request to join the next quorum, and forms the quorum if it is ready."""
        replica, requests = request.replica, self.requests
        name = replica.replica_id
        heard, living = self.members.hear(now, route, name, replica.incarnation, replica.address, request.request)
        if living is None:
            if any(isinstance(effect, ProbeMember) for effect in heard):
                requests.newcomers[name] = Waiting(request, route, now)
            return heard
        self._expected.pop(name, None)
        living.step = replica.step
        if requests.is_old(request):
            return heard
        again = requests.answer_again(route, request, self.quorum_id, self._participants)
        if again is not None:
            return [*heard, again]
        heard += self._absent_in_quorum(now, request)
        contradiction = self._contradiction(request)
        if contradiction:
            return [*heard, Send(route, Refused(request.request, "BAD_REQUEST", contradiction, self.job))]
        earlier = requests.joins.get(name)
        if earlier is not None and request.request < earlier.request.request:
            return heard
        if not requests.joins:
            self._probe_at = now + PROBE_AFTER
            heard.append(Wake(PROBE_AFTER))
        requests.joins[name] = Waiting(request, route, earlier.since if earlier else now)
        self._learn_previous(now, request)
        if replica.commit_failures:
            self._probe_at = now
        if request.target_members or self._may_be_complete():
            heard += self.answer_if_ready(now)
        return [*heard, *self._probe_absent(now)]

    def withdraw(self, now: float, route: bytes, withdrawal: ReplicaWithdraw) -> list[Effect]:
        """Cancels a join request whose caller has stopped waiting. The answer says what the quorum waited for."""
        waited_for = ""
        if withdrawal.replica_id in self.requests.joins:
            waited_for = self._reason(self.decide(now)) if self._settled(now) else JUST_STARTED
            self._gave_up.add(withdrawal.replica_id)
        return self.requests.withdraw(route, withdrawal, waited_for)

    def _may_be_complete(self) -> bool:
        """Cheaply checks whether a quorum is possible, to avoid computing the full decision on every join."""
        joins, last = self.requests.joins, self._previous.members if self._previous else frozenset()
        return len(joins) >= len(self.members.living) or (bool(last) and last <= joins.keys())

    def _absent_in_quorum(self, now: float, request: ReplicaJoin) -> list[Effect]:
        """Notifies the last quorum's members if a join shows that its sender never received that quorum.

        They would otherwise keep waiting for the sender.
        """
        replica, previous = request.replica, self._previous
        if self._broken or previous is None or replica.incarnation not in self._processes:
            return []
        if request.quorum_id >= previous.quorum_id:
            return []
        self._break_quorum()
        event = self._absence(now, replica, f"in quorum {previous.quorum_id}: its caller had given up")
        living = self.members.living
        return [Send(living[member].route, event) for member in previous.members if member in living]

    def _absent_in_step(self, now: float, beat: ReplicaBeat) -> list[FailureEvent]:
        """Returns failure events for members that still wait for the quorum of the heartbeat sender's step.

        Their replies were lost with the previous lighthouse.

        A manager ignores absences from other quorums than its own.
        """
        if self._processes or self._events.epoch == 1:
            return []
        return [
            self._absence(now, request.replica, f"at step {request.replica.step}: it was not told of the quorum")
            for request in (waiting.request for waiting in self.requests.joins.values())
            if request.replica.step <= beat.step
            and request.replica.commit_failures == 0
            and beat.replica_id in request.quorum_members
        ]

    def _absence(self, now: float, replica: Replica, where: str) -> FailureEvent:
        """Builds the failure event for a live member that missed a quorum. Only the members waiting for it get it."""
        cause = Cause(kind="exception", text=f"it does not take part {where}")
        absent = failure(now, "faulted", replica.replica_id, replica.incarnation, cause, "quorum")
        return FailureEvent(self.job, REPLICAS, self._events.epoch, self._events.sequence, absent)

    def _contradiction(self, request: ReplicaJoin) -> str:
        """Returns an error if ``min_members`` or ``join_timeout`` conflicts with a pending request, else ``""``."""
        for member, waiting in self.requests.joins.items():
            other = waiting.request
            if member == request.replica.replica_id:
                continue
            for name in ("min_members", "join_timeout"):
                asked, theirs = getattr(request, name), getattr(other, name)
                if asked != theirs and min(asked, theirs) >= 0:
                    return (
                        f"replica_id {request.replica.replica_id} of job {self.job} asks for {name}={asked:g}, and "
                        f"{member}, which waits for the same quorum, for {theirs:g}: give all replicas the same value"
                    )
        return ""

    def _learn_previous(self, now: float, request: ReplicaJoin) -> None:
        """Restores the last quorum from a join request after a lighthouse restart, and expects all its members."""
        if not request.quorum_members or (self._previous and request.quorum_id <= self._previous.quorum_id):
            return
        self._previous = PreviousQuorum(request.quorum_id, frozenset(request.quorum_members))
        if now < self._settles_at:
            unheard = self._previous.members - self.members.living.keys() - self.members.failed.keys()
            self._expected = dict.fromkeys(unheard, self._settles_at)

    def _probe_absent(self, now: float) -> list[Effect]:
        """Connects to the members that the quorum waits for, longest silence first."""
        living, joins = self.members.living, self.requests.joins
        if not joins or now < self._probe_at:
            return []
        pause = max(PROBE_AGAIN, PROBE_COST * len(living))
        self._probe_at = now + pause
        absent = sorted((state.last_beat, member) for member, state in living.items() if member not in joins)
        return [Wake(pause), *(self.members.probe(member) for _, member in absent[:PROBES_AT_ONCE])]

    # --- quorum --------------------------------------------------------------------------------------------

    def answer_if_ready(self, now: float) -> list[Effect]:
        """Forms the quorum and replies to its members if it is ready. Otherwise ``reason`` says why not."""
        if not self.requests.joins:
            return []
        if not self._settled(now):
            self.reason = JUST_STARTED
            return []
        decision = self.decide(now)
        self.reason = self._reason(decision)
        return [] if decision.members is None else self._answer(now, decision.members)

    def _reason(self, decision: Decision) -> str:
        """A decision's reason. No timeout ends the wait for a majority, so that one also names the cure."""
        if decision.kind != "not_majority_of_healthy":
            return decision.reason
        absent = (self.members.living.keys() | self._expected.keys()) - self.requests.joins.keys()
        late = listed(sorted(absent - self._gave_up or absent))
        return (
            f"the quorum waits for {late}: alive, but not asking for it. Even after the join timeout it needs "
            f"{decision.healthy // 2 + 1} of the {decision.healthy} live replica groups, so that no two halves train "
            f"apart. To continue without {late}, end the processes there; to wait longer, raise quorum_timeout"
        )

    def _settled(self, now: float) -> bool:
        return now >= self._settles_at or (self._previous is not None and not self._expected)

    def decide(self, now: float) -> Decision:
        """The quorum decision at this moment."""
        joins = self.requests.joins
        requests = [waiting.request for waiting in joins.values()]
        asked = next((request.join_timeout for request in requests if request.join_timeout >= 0), None)
        return compute_quorum(
            now=now,
            participants={
                member: Participant(
                    member,
                    waiting.since,
                    waiting.request.replica.shrink_only,
                    waiting.request.replica.commit_failures,
                )
                for member, waiting in joins.items()
            },
            heartbeats={member: living.last_beat for member, living in self.members.living.items()},
            previous=self._previous,
            options=QuorumOptions(
                min_members=max([self._options.min_members, *(request.min_members for request in requests)]),
                join_timeout=self._options.join_timeout if asked is None else asked,
                heartbeat_timeout=self._options.heartbeat_timeout,
                target_members=max((request.target_members for request in requests), default=0),
            ),
            expected=self._expected,
        )

    def _answer(self, now: float, chosen: list[str]) -> list[Effect]:
        joins = [self.requests.joins.pop(member) for member in chosen]
        participants = [waiting.request.replica for waiting in joins]
        failed = max(replica.commit_failures for replica in participants)
        processes = frozenset(replica.incarnation for replica in participants)
        # A restarted process is another member: all process groups have to be made again. The same holds if a member
        # was lost since the last quorum: some of the others have aborted their process groups, and some have not.
        renewed = self._broken or processes != self._processes
        quorum_id = next_quorum_id(self._previous, chosen, max(failed, int(renewed)), floor=self._floor)
        self._processes, self._broken = processes, False
        self._gave_up.clear()
        self._participants = participants
        self._previous = PreviousQuorum(quorum_id, frozenset(chosen))
        effects = self.requests.answer(joins, quorum_id, participants)
        event = self._events.replica_quorum(REPLICAS, quorum_id, participants, self.reason, now)
        for member in chosen:
            self.members.living[member].since = event.sequence
        return [*effects, Publish(self.job, event)]

    # --- time ----------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Processes heartbeat timeouts and join timeouts, and evicts members that failed long ago."""
        effects = self._lose_silent(now) if now >= self._tick_due else []
        return [*effects, *self.answer_if_ready(now), *self._probe_absent(now)]

    def _lose_silent(self, now: float) -> list[Effect]:
        self._tick_due = now + self._options.failure_tick
        tick = failure_tick(
            now=now,
            heartbeats={member: living.last_beat for member, living in self.members.living.items()},
            participants=self.requests.joins.keys(),
            failures=self.members.failed.keys(),
            heartbeat_timeout=self._options.heartbeat_timeout,
        )
        self.requests.newcomers.clear()
        causes = {member: Cause(kind="heartbeat", text=TIMEOUT_TEXT) for member in tick.notifications}
        effects = self._lose(now, causes, "heartbeat timeout") if causes else []
        self.requests.forget_all_but(self.members.forget(now))
        return effects

    @property
    def quorum_id(self) -> int:
        """The id of the last quorum; 0 before the first."""
        return self._previous.quorum_id if self._previous else 0

    @property
    def empty(self) -> bool:
        """Whether the group has no live members, failed members or pending joins, and can be discarded."""
        return not self.members.living and not self.members.failed and not self.requests.joins

    def status(self, now: float) -> GroupStatus:
        """Returns the group's current quorum, live members and active failures."""
        joins = self.requests.joins
        return GroupStatus(
            job=self.job,
            group=REPLICAS,
            quorum_id=self.quorum_id,
            reason=self._reason(self.decide(now)) if joins and self._settled(now) else self.reason,
            settled=self._settled(now),
            members=[
                GroupMember(
                    member=member,
                    incarnation=living.incarnation,
                    node="",
                    beat_age=max(0.0, now - living.last_beat),
                    step=living.step,
                    joined=member in joins,
                )
                for member, living in sorted(self.members.living.items())
            ],
            failures=[failed.event for failed in self.members.failed.values()],
        )
