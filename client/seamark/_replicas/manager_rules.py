"""The rules of a replica group's manager, as a state machine.

It collects the requests of the group's ranks, asks the lighthouse once for all of them, and counts their votes on a
step. If the lighthouse interrupts a wait because a member was lost, the manager asks again within the same call. If a
caller gives up, the request is withdrawn. The input is (message, now), and the output is what to send.
``manager_thread.py`` has the sockets and clocks.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import (
    Acknowledged,
    BeatAnswer,
    CommitDecision,
    CommitVote,
    FailureEvent,
    Message,
    QuorumReset,
    RankJoin,
    RankQuorum,
    Refused,
    Replica,
    ReplicaBeat,
    ReplicaJoin,
    ReplicaLeave,
    ReplicaQuorum,
    ReplicaWithdraw,
    StateAddress,
    StateAddressRequest,
)

RESEND_INTERVAL = 0.5
"""Seconds after which an unanswered request is sent again, with the same number."""
RECONNECT_AFTER = 2.0
"""Seconds of silence after which a new connection is made, because a half-open one reports no error."""
WITHDRAW_PATIENCE = 1.0
"""Seconds that a quorum may still be answered after its timeout; less than a rank waits beyond its own timeout."""
LIGHTHOUSE_PATIENCE = 10.0
"""Seconds that a caller waits for a silent lighthouse, which may be restarting."""


class ToRank(Struct, frozen=True):
    """Send to the rank with this routing id."""

    route: bytes
    message: Message


class ToLighthouse(Struct, frozen=True):
    """Send to the lighthouse."""

    message: Message


class Reconnect(Struct, frozen=True):
    """Make a new connection to the lighthouse."""


type Effect = ToRank | ToLighthouse | Reconnect


class Ballot(Struct):
    """The votes on one step of one quorum, by group rank."""

    quorum_id: int
    step: int
    votes: dict[int, CommitVote]
    routes: dict[int, bytes]
    closed: bool = False
    """Whether the vote was abandoned, for example on a timeout. Later votes can no longer commit the step."""


class ManagerSettings(Struct, frozen=True):
    """The identity of a manager; durations in seconds."""

    job: str
    replica_id: str
    incarnation: str
    world_size: int
    address: str
    store_address: str
    lighthouse: str
    heartbeat_interval: float = 0.1


class ManagerCore:
    """The state of one replica group's manager. All times are seconds of the monotonic clock."""

    def __init__(self, settings: ManagerSettings, now: float) -> None:
        self._settings = settings
        self._ranks: dict[int, bytes] = {}
        self._state_addresses: dict[int, str] = {}
        self._asking: dict[int, tuple[bytes, RankJoin]] = {}
        self._deadline = 0.0
        self._pending: ReplicaJoin | None = None
        self._resend_at = 0.0
        self._last: ReplicaQuorum | None = None
        self._last_asked: dict[int, int] = {}
        self._request = 0
        self._step = 0
        self._ballot: Ballot | None = None
        self._decided: dict[int, CommitDecision] = {}
        self._beats = 0
        self._beat_at = now
        self._heard_at = now
        self._reconnect_at = now + RECONNECT_AFTER
        self._leaving: ReplicaLeave | None = None
        self._withdrawn_by: float | None = None
        """Set once the pending request has timed out: until this time the lighthouse may still answer it."""
        self._epoch = 0
        self._seen = 0
        """The number of the last failure that the lighthouse has sent in this epoch."""
        self._refused: dict[int, Refused] = {}
        """The last refusal by group rank, for a repeated request."""
        self._vote_deadline = 0.0
        self.left = False
        """The lighthouse has acknowledged the end of this replica group."""

    # --- from ranks ----------------------------------------------------------------------------------------

    def from_rank(self, now: float, route: bytes, message: Message) -> list[Effect]:
        """Process a message of a rank, which may belong to another replica group that heals."""
        match message:
            case RankJoin():
                return self._join(now, route, message)
            case CommitVote():
                return self._vote(now, route, message)
            case StateAddressRequest():
                address = self._state_addresses.get(message.group_rank)
                if address is None:
                    sentence = f"rank {message.group_rank} of {self._settings.replica_id} has offered no state yet"
                    return [ToRank(route, Refused(message.request, "UNKNOWN_MEMBER", sentence))]
                return [ToRank(route, StateAddress(message.request, address))]
            case _:
                sentence = f"{type(message).__name__} is not for a manager"
                return [ToRank(route, Refused(getattr(message, "request", 0), "BAD_REQUEST", sentence))]

    def _join(self, now: float, route: bytes, request: RankJoin) -> list[Effect]:
        refusal = self._refusal(request)
        closed = self._refused.get(request.group_rank)
        if closed is not None and closed.request == request.request:
            return [ToRank(route, closed)]
        if self._leaving is not None:
            sentence = f"replica group {self._settings.replica_id} is being shut down"
            return [ToRank(route, Refused(request.request, "UNREACHABLE", sentence))]
        if refusal:
            return [ToRank(route, Refused(request.request, "BAD_REQUEST", refusal))]
        self._ranks[request.group_rank] = route
        if self._last is not None and self._last_asked.get(request.group_rank) == request.request:
            return [ToRank(route, self._answer_for(request, self._last))]
        self._state_addresses[request.group_rank] = request.state_address
        effects: list[Effect] = []
        if self._ballot is not None and self._ballot.votes and request.group_rank not in self._ballot.votes:
            effects = self._close_ballot()  # this rank will not vote on that step any more
        self._deadline = min(self._deadline, now + request.timeout) if self._asking else now + request.timeout
        self._asking[request.group_rank] = (route, request)
        self._step = request.step
        if self._pending is not None or len(self._asking) < self._settings.world_size:
            return effects
        return [*effects, *self._ask(now)]

    def _refusal(self, request: RankJoin) -> str:
        who = f"rank {request.group_rank} of replica group {self._settings.replica_id}"
        if request.group_rank >= self._settings.world_size:
            return f"{who}: its world size is {self._settings.world_size}"
        for rank, (_, other) in self._asking.items():
            for name in ("shrink_only", "min_members", "target_members", "join_timeout"):
                mine, theirs = getattr(request, name), getattr(other, name)
                if rank != request.group_rank and mine != theirs:
                    return f"{who} asks for a quorum with {name}={mine}, rank {rank} with {name}={theirs}"
        return ""

    def _ask(self, now: float) -> list[Effect]:
        requests = [request for _, request in self._asking.values()]
        first = requests[0]
        self._request += 1
        # If one rank has healed and another could not, both heal again, even from a group at that step.
        step = min(request.step for request in requests)
        agree = len({(request.step, request.committed_in) for request in requests}) == 1
        last = self._last
        ballot = self._ballot
        # A repeated step, after a roll-back or an abandoned vote, needs a new quorum. Under the old id it could not be
        # voted on, and two different states would have the same name.
        again = (
            last is not None
            and ballot is not None
            and ballot.quorum_id == last.quorum_id
            and (ballot.closed or step <= ballot.step)
        )
        self._pending = ReplicaJoin(
            job=self._settings.job,
            request=self._request,
            replica=Replica(
                replica_id=self._settings.replica_id,
                incarnation=self._settings.incarnation,
                address=self._settings.address,
                store_address=self._settings.store_address,
                step=step,
                world_size=self._settings.world_size,
                shrink_only=first.shrink_only,
                commit_failures=max(int(again), *(request.commit_failures for request in requests)),
                data=first.data,
                committed_in=first.committed_in if agree else 0,
            ),
            quorum_id=last.quorum_id if last else 0,
            quorum_members=[replica.replica_id for replica in last.participants] if last else [],
            min_members=first.min_members,
            target_members=first.target_members,
            join_timeout=first.join_timeout,
        )
        return self._send_pending(now)

    def _send_pending(self, now: float) -> list[Effect]:
        assert self._pending is not None
        self._resend_at = now + RESEND_INTERVAL
        return [ToLighthouse(self._pending)]

    def _vote(self, now: float, route: bytes, vote: CommitVote) -> list[Effect]:
        ballot = self._ballot
        key = (vote.quorum_id, vote.step)
        decided = self._decided.get(vote.group_rank)
        if decided is not None and decided.request == vote.request:
            return [ToRank(route, decided)]
        if ballot is None or key > (ballot.quorum_id, ballot.step):
            ballot = self._ballot = Ballot(vote.quorum_id, vote.step, {}, {})
        elif key < (ballot.quorum_id, ballot.step):
            sentence = (
                f"the vote of rank {vote.group_rank} of {self._settings.replica_id} on step {vote.step} of quorum "
                f"{vote.quorum_id} came too late: step {ballot.step} of quorum {ballot.quorum_id} is being voted on"
            )
            return [ToRank(route, Refused(vote.request, "TIMEOUT", sentence))]
        if ballot.closed:
            sentence = (
                f"the vote of rank {vote.group_rank} of {self._settings.replica_id} on step {vote.step} of quorum "
                f"{vote.quorum_id} came too late: another rank's timeout has passed"
            )
            return [ToRank(route, Refused(vote.request, "TIMEOUT", sentence))]
        deadline = now + vote.timeout
        self._vote_deadline = min(self._vote_deadline, deadline) if ballot.votes else deadline
        ballot.votes[vote.group_rank] = vote
        ballot.routes[vote.group_rank] = route
        if len(ballot.votes) < self._settings.world_size:
            return []
        commit = all(cast.commit for cast in ballot.votes.values())
        self._decided = {rank: CommitDecision(cast.request, commit) for rank, cast in ballot.votes.items()}
        ballot.votes = {}
        return [ToRank(ballot.routes[rank], decision) for rank, decision in self._decided.items()]

    def _close_ballot(self) -> list[Effect]:
        ballot = self._ballot
        assert ballot is not None
        ballot.closed = True
        absent = sorted(set(range(self._settings.world_size)) - ballot.votes.keys())
        sentence = (
            f"ranks {absent} of replica group {self._settings.replica_id} did not vote on step {ballot.step} in time"
        )
        votes, ballot.votes = ballot.votes, {}
        return [ToRank(ballot.routes[rank], Refused(vote.request, "TIMEOUT", sentence)) for rank, vote in votes.items()]

    # --- from the lighthouse -------------------------------------------------------------------------------

    def from_lighthouse(self, now: float, message: Message) -> list[Effect]:
        """Processes a message from the lighthouse. Any message also shows that the lighthouse is alive."""
        self._heard_at = now
        self._reconnect_at = now + RECONNECT_AFTER
        match message:
            case ReplicaQuorum() if self._is_for_me(message):
                return self._quorum(message)
            case QuorumReset() if self._is_for_me(message):
                if self._withdrawn_by is not None:
                    return self._refuse_all("TIMEOUT", self._why_no_quorum(now))
                return self._ask(now)
            case BeatAnswer() if message.epoch != self._epoch:
                self._epoch, self._seen = message.epoch, 0
            case FailureEvent():
                if message.epoch == self._epoch and message.failure.kind == "lost":
                    self._seen = max(self._seen, message.sequence)
                return [ToRank(route, message) for route in self._ranks.values()]
            case Refused() if self._pending is not None and message.request in (0, self._pending.request):
                return self._refuse_all(message.code, message.reason)
            case Acknowledged(request) if self._withdrawn_by and self._pending and request == self._pending.request:
                return self._refuse_all("TIMEOUT", self._why_no_quorum(now, message.note))
            case Acknowledged() if self._leaving is not None and message.request == self._leaving.request:
                self.left = True
        return []

    def _is_for_me(self, answer: ReplicaQuorum | QuorumReset) -> bool:
        pending = self._pending
        return pending is not None and any(
            recipient.incarnation == self._settings.incarnation and recipient.request == pending.request
            for recipient in answer.recipients
        )

    def _quorum(self, answer: ReplicaQuorum) -> list[Effect]:
        self._pending = self._withdrawn_by = None
        self._last = answer
        asking, self._asking = self._asking, {}
        self._last_asked = {rank: request.request for rank, (_, request) in asking.items()}
        return [ToRank(route, self._answer_for(request, answer)) for route, request in asking.values()]

    @staticmethod
    def _answer_for(request: RankJoin, answer: ReplicaQuorum) -> RankQuorum:
        return RankQuorum(request.request, answer.quorum_id, answer.participants)

    def _refuse_all(self, code: str, reason: str) -> list[Effect]:
        asking, self._asking = self._asking, {}
        self._pending = self._withdrawn_by = None
        refused = Refused(0, code, reason, self._settings.job, self._settings.replica_id)  # type: ignore[arg-type]
        self._refused |= {rank: replace(refused, request=request.request) for rank, (_, request) in asking.items()}
        return [ToRank(route, self._refused[rank]) for rank, (route, _) in asking.items()]

    # --- time ----------------------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Send heartbeats, repeat requests, and end waits that have timed out."""
        effects: list[Effect] = []
        # If this call comes late, this process was delayed. That time does not count as the lighthouse's silence.
        self._heard_at = min(now, self._heard_at + max(0.0, now - self.wake_at()))
        if now >= self._reconnect_at:
            self._reconnect_at = now + RECONNECT_AFTER
            effects.append(Reconnect())
        if now >= self._beat_at and self._leaving is None:
            self._beat_at = max(self._beat_at + self._settings.heartbeat_interval, now)
            self._beats += 1
            me = self._settings
            waiting = self._pending.request if self._pending else 0
            beat = ReplicaBeat(
                me.job, me.replica_id, me.incarnation, me.address, self._beats, self._step, waiting, self._seen
            )
            effects.append(ToLighthouse(beat))
        if self._leaving is not None and now >= self._resend_at:
            self._resend_at = now + RESEND_INTERVAL
            effects.append(ToLighthouse(self._leaving))
        if self._ballot is not None and self._ballot.votes and now >= self._vote_deadline:
            effects += self._close_ballot()
        if self._asking and now >= self._deadline and self._withdrawn_by is None:
            if self._pending is None:
                return [*effects, *self._refuse_all("TIMEOUT", self._why_no_quorum(now))]
            # An answer may be on its way. Then the other groups count on this one.
            self._withdrawn_by = now + WITHDRAW_PATIENCE
            return [*effects, self._withdrawal(self._pending)]
        if self._withdrawn_by is not None:
            if now >= self._withdrawn_by:
                effects += self._refuse_all("TIMEOUT", self._why_no_quorum(now))
        elif self._pending is not None:
            silent = now - self._heard_at
            if silent > LIGHTHOUSE_PATIENCE:
                sentence = f"the lighthouse at {self._settings.lighthouse} has not answered for {silent:.0f} s"
                withdrawal = self._withdrawal(self._pending)
                return [*effects, *self._refuse_all("UNREACHABLE", sentence), withdrawal]
            if now >= self._resend_at:
                effects += self._send_pending(now)
        return effects

    def _why_no_quorum(self, now: float, waited_for: str = "") -> str:
        if self._pending is None:
            absent = sorted(set(range(self._settings.world_size)) - self._asking.keys())
            return f"ranks {absent} of replica group {self._settings.replica_id} did not ask for a quorum in time"
        if now - self._heard_at > RECONNECT_AFTER:
            return f"the lighthouse at {self._settings.lighthouse} has not answered for {now - self._heard_at:.1f} s"
        if waited_for:
            return f"no quorum was reached in time: {waited_for}"
        return "no quorum was reached in time (`seamark status` says what it waits for)"

    def _withdrawal(self, pending: ReplicaJoin) -> ToLighthouse:
        me = self._settings
        return ToLighthouse(ReplicaWithdraw(me.job, me.replica_id, me.incarnation, pending.request))

    def wake_at(self) -> float:
        """The time at which ``tick`` has something to do, if no message comes before."""
        times = [self._reconnect_at]
        if self._leaving is None:
            times.append(self._beat_at)
        if (self._pending is not None and self._withdrawn_by is None) or self._leaving is not None:
            times.append(self._resend_at)
        if self._asking:
            times.append(self._deadline if self._withdrawn_by is None else self._withdrawn_by)
        if self._ballot is not None and self._ballot.votes:
            times.append(self._vote_deadline)
        return min(times)

    def leave(self, now: float, reason: str) -> list[Effect]:
        """Starts a graceful shutdown: refuses pending quorum requests and notifies the lighthouse."""
        refusals = self._refuse_all("UNREACHABLE", f"replica group {self._settings.replica_id} is being shut down")
        self._request += 1
        self._resend_at = now + RESEND_INTERVAL
        me = self._settings
        self._leaving = ReplicaLeave(me.job, self._request, me.replica_id, me.incarnation, reason)
        return [*refusals, ToLighthouse(self._leaving)]
