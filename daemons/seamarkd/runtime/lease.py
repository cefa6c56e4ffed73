"""The timing rules of the lease that elects a leader among several head nodes.

The database has one row for each role, with the holder, its epoch and its last renewal (``leadership.py``). The leader
counts its lease from the moment before it asked for a renewal. A standby takes over when it has seen no other renewal
for a little longer, counted from the moment after it saw the last one. Each uses only the clock of its own host, so the
time of day does not matter on any host.
"""

from __future__ import annotations

import math

LENGTH = 2.0
"""Seconds without a renewal after which a standby takes over."""
OWN_LENGTH = 1.9
"""Seconds for which the leader treats its lease as valid. The gap to ``LENGTH`` tolerates 5 % clock drift."""
RENEWAL = 0.5
"""Seconds between two renewals."""
LOOK = 0.2
"""Seconds between a standby's polls of the lease."""
FIRST_LOOK = 1.0
"""Seconds after its start before a daemon may take a free lease.

This keeps a head that has just released the lease from taking it straight back.
"""
ISOLATED = 1.2
"""Seconds for which all node heartbeats must be overdue before the leader hands over to another head."""
ALIVE = 3.0
"""Seconds after its last heartbeat for which a standby counts as alive."""


class Lease:
    """The leader's view of its lease. Times are in seconds of a host clock that keeps running during suspend."""

    def __init__(self) -> None:
        self._ends = -math.inf

    def granted(self, asked_at: float) -> None:
        """Extends the lease after the database has granted a request that was sent at ``asked_at``."""
        self._ends = max(self._ends, asked_at + OWN_LENGTH)

    def holds(self, now: float) -> bool:
        """Returns whether the lease is still valid, so that no other head can be the leader."""
        return now < self._ends


class Renewals:
    """A standby's view of the leader's lease, based on when it last saw a renewal."""

    def __init__(self) -> None:
        self._last: object = None
        self._seen_at = 0.0

    def left(self, now: float, renewal: object) -> float:
        """Returns the seconds until the lease has certainly expired. ``renewal`` must have been read before ``now``."""
        if renewal != self._last:
            self._last, self._seen_at = renewal, now
        return self._seen_at + LENGTH - now


def may_take(left: float, *, own: bool, waited: float) -> bool:
    """Returns whether a daemon should try to acquire the lease.

    Args:
        left: seconds remaining on the current lease; 0 or less if it has expired or was released.
        own: whether this daemon held the lease before it was restarted, and so may reclaim it.
        waited: seconds since this daemon began to wait.
    """
    return own if left > 0 else waited >= FIRST_LOOK
