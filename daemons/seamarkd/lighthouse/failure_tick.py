"""Detects replica groups whose heartbeats have timed out or resumed.

A pure function with the rules of torchft's fork with failure notification. A silent member is notified once and removed
from the heartbeats. A member that beats again is removed from the failures. If any member was notified, all
participants are cleared, and ask for a new quorum.

    tick = failure_tick(
        now=10.0, heartbeats={"a": 9.9, "b": 4.0}, participants={"b"}, failures=set(), heartbeat_timeout=5.0
    )
    tick.notifications  # ["b"]

All times are in seconds of one monotonic clock.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from msgspec import Struct

TIMEOUT_TEXT = "heartbeat timeout"


class FailureTick(Struct, frozen=True):
    """The result of ``failure_tick``: failed and recovered members, sorted by id, and the updated state."""

    notifications: list[str]
    recovered: list[str]
    heartbeats: dict[str, float]
    participants: set[str]
    failures: set[str]


def failure_tick(
    *,
    now: float,
    heartbeats: Mapping[str, float],
    participants: Set[str],
    failures: Set[str],
    heartbeat_timeout: float,
) -> FailureTick:
    """Looks for members that have failed or recovered.

    Args:
        now: the current time, seconds.
        heartbeats: last heartbeat by member id, seconds.
        participants: members that wait for a quorum.
        failures: members that were reported as failed and have sent no heartbeat since.
        heartbeat_timeout: seconds; at exactly this age a member is unhealthy for a quorum and not yet failed.

    Returns:
        The newly failed members, the recovered members, and the updated state.
    """
    stale = {member for member, at in heartbeats.items() if now - at > heartbeat_timeout}
    notifications = sorted(stale - failures)
    recovered = sorted(member for member in failures if member in heartbeats and member not in stale)
    return FailureTick(
        notifications=notifications,
        recovered=recovered,
        heartbeats={member: at for member, at in heartbeats.items() if member not in notifications},
        participants=set() if notifications else set(participants),
        failures=(set(failures) - set(recovered)) | set(notifications),
    )
