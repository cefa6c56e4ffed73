"""Tracks which replica groups of a job are alive and which have failed.

Each heartbeat makes its sender a member, as in torchft's lighthouse. A failure is published, and also pushed to the
managers of the other members: they have no subscription, and their ranks may hang in a collective.
"""

from __future__ import annotations

from collections import deque
from typing import Literal

from msgspec import Struct

from seamark._protocol.messages import REPLICAS, Cause, Failure, FailureEvent, Refused
from seamarkd.common.effects import Effect, ProbeMember, Publish, Send
from seamarkd.lighthouse.events import EventLog

SURELY_ALIVE = 1.0
"""Seconds that a member must keep sending heartbeats after another process claims its name to count as alive.

A probe alone is not enough, because a dying process still accepts connections.
"""
RIVALS_KEPT = 60.0
PUSHED_KEPT = 64
"""Number of failures that are pushed again to a manager whose heartbeat says that it has not seen them."""
PUSH_AGAIN = 1.0
"""Minimum seconds before failures are resent to a manager, to avoid adding to a slow reader's backlog."""
FORGET_AFTER = 3_600.0
"""Seconds after which a failed member that has not come back is forgotten."""


class Living(Struct):
    """The state of a replica group that is sending heartbeats."""

    incarnation: str
    address: str
    route: bytes
    last_beat: float
    since: int = 0
    """Number of the job's last event when the member got its quorum: earlier failures don't concern it."""
    step: int = 0
    pushed_at: float = -PUSH_AGAIN
    """The time at which failure events were last sent to this member."""
    contested_until: float = 0.0
    """The time until which other processes with this name are refused, because a probe found this one alive."""


class Failed(Struct):
    """A member that has failed and not come back."""

    event: FailureEvent
    at: float


class ReplicaMembers:
    """The members of a job's ``replicas`` group.

    Args:
        job: the job's name.
        events: the job's numbered events.
        heartbeat_timeout: seconds of silence after which a member is lost.
    """

    def __init__(self, job: str, events: EventLog, heartbeat_timeout: float) -> None:
        self.living: dict[str, Living] = {}
        self.failed: dict[str, Failed] = {}
        self._job = job
        self._events = events
        self._heartbeat_timeout = heartbeat_timeout
        self._pushed: deque[FailureEvent] = deque(maxlen=PUSHED_KEPT)
        self._ended: dict[str, float] = {}
        """The incarnations that have left or that an agent saw die. Any further messages from them are stale."""
        self._rivals: dict[tuple[str, str], float] = {}
        """Maps (member, incarnation) to the time at which that process first claimed a name already in use."""

    def hear(
        self, now: float, route: bytes, replica_id: str, incarnation: str, address: str, request: int = 0
    ) -> tuple[list[Effect], Living | None]:
        """Records a heartbeat or request, and returns the effects and the sender's member state.

        The state is None if another process may still own the name, or if the sender has already ended.
        """
        known = self.living.get(replica_id)
        if known is not None and known.incarnation != incarnation:
            since = self._rivals.setdefault((replica_id, incarnation), now)
            if now < known.contested_until and known.last_beat > since + SURELY_ALIVE:
                sentence = (
                    f"replica_id {replica_id} of job {self._job} is in use by a process that answers on "
                    f"{known.address}: use a different replica_id, or stop that process"
                )
                return [Send(route, Refused(request, "NAME_TAKEN", sentence, self._job, replica_id))], None
            return [self.probe(replica_id)], None
        if known is not None:
            known.last_beat = max(known.last_beat, now)
            known.route = route
            return [], known
        if incarnation in self._ended:
            if not request:
                return [], None
            sentence = (
                f"replica group {replica_id} of job {self._job} can't rejoin: it has left, or its process died; "
                "create a new Manager"
            )
            return [Send(route, Refused(request, "STALE_GENERATION", sentence, self._job, replica_id))], None
        self.living[replica_id] = known = Living(incarnation, address, route, now)
        failed = self.failed.pop(replica_id, None)
        if failed is None:
            return [], known
        effects: list[Effect] = [Publish(self._job, self._events.recovered(REPLICAS, replica_id, incarnation, now))]
        if failed.event.failure.incarnation == incarnation:
            # The others have aborted their process groups. This member may still wait for them.
            effects.append(Send(route, failed.event))
        return effects, known

    def probe(self, replica_id: str) -> Effect:
        """Returns the effect that connects to a member to check whether its process is alive."""
        living = self.living[replica_id]
        return ProbeMember(self._job, replica_id, living.incarnation, living.address)

    def accepted(self, now: float, replica_id: str) -> None:
        """Records that a member accepted a probe's connection, which protects its name for one heartbeat timeout."""
        self.living[replica_id].contested_until = now + self._heartbeat_timeout

    def push_again(self, now: float, living: Living, seen: int) -> list[Effect]:
        """Pushes the failures that a member has not seen after event number ``seen``."""
        seen = max(seen, living.since)
        if not self._pushed or self._pushed[-1].sequence <= seen or now - living.pushed_at < PUSH_AGAIN:
            return []
        living.pushed_at = now
        return [Send(living.route, event) for event in self._pushed if event.sequence > seen]

    def lose(self, now: float, replica_id: str, cause: Cause, detector: str) -> list[Effect]:
        """Marks a member as lost, publishes the failure and pushes it to the other members."""
        incarnation = self.living.pop(replica_id).incarnation
        event = self._events.failure(REPLICAS, failure(now, "lost", replica_id, incarnation, cause, detector))
        self.failed[replica_id] = Failed(event, now)
        self._pushed.append(event)
        for other in self.living.values():
            other.pushed_at = now
        return [Publish(self._job, event), *(Send(other.route, event) for other in self.living.values())]

    def end(self, now: float, incarnation: str) -> None:
        """Records that a process has ended, so that its delayed messages are treated as stale."""
        self._ended[incarnation] = now

    def excuse(self, now: float, seconds: float) -> None:
        """Extends all heartbeat deadlines by ``seconds``, because the lighthouse's own event loop was delayed."""
        for living in self.living.values():
            living.last_beat = min(now, living.last_beat + seconds)

    def forget(self, now: float) -> set[str]:
        """Forgets old failures; returns the incarnations that are still known."""
        self._rivals = {rival: since for rival, since in self._rivals.items() if now - since < RIVALS_KEPT}
        self.failed = {member: failed for member, failed in self.failed.items() if now - failed.at < FORGET_AFTER}
        self._ended = {incarnation: at for incarnation, at in self._ended.items() if now - at < FORGET_AFTER}
        known = {living.incarnation for living in self.living.values()}
        return known | {failed.event.failure.incarnation for failed in self.failed.values()}


def failure(
    now: float, kind: Literal["lost", "faulted"], replica_id: str, incarnation: str, cause: Cause, detector: str
) -> Failure:
    """The failure of a replica group, which has no rank, node or iteration."""
    return Failure(
        kind=kind,
        member=replica_id,
        incarnation=incarnation,
        rank=-1,
        node="",
        iteration=-1,
        cause=cause,
        occurred_at=-1.0,
        detected_at=now,
        published_at=now,
        detector=detector,
    )
