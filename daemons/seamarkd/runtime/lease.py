"""The rules by which one of several heads leads.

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
"""Seconds that the leader counts. The difference allows for clocks whose speeds differ by 5 %."""
RENEWAL = 0.5
"""Seconds between two renewals."""
LOOK = 0.2
"""Seconds between two looks of a standby."""
FIRST_LOOK = 1.0
"""Seconds that a daemon waits before it takes a role that its leader gave up. So a head that gave it up does not get it
back at once."""
ISOLATED = 1.2
"""Seconds since no beat of any node was in time, after which a leader lets another head try."""
ALIVE = 3.0
"""Seconds since its last sign within which a standby counts as alive."""


class Lease:
    """The leader's side. All times are seconds of the host's clock, which also runs while the host sleeps."""

    def __init__(self) -> None:
        self._ends = -math.inf

    def granted(self, asked_at: float) -> None:
        """The database has granted or renewed the lease after a request that was sent at this time."""
        self._ends = max(self._ends, asked_at + OWN_LENGTH)

    def holds(self, now: float) -> bool:
        """Whether no other head can lead."""
        return now < self._ends


class Renewals:
    """The standby's side: the renewals that it has seen."""

    def __init__(self) -> None:
        self._last: object = None
        self._seen_at = 0.0

    def left(self, now: float, renewal: object) -> float:
        """Seconds until the lease with this last renewal has surely ended. It was read before ``now``."""
        if renewal != self._last:
            self._last, self._seen_at = renewal, now
        return self._seen_at + LENGTH - now


def may_take(left: float, *, own: bool, waited: float) -> bool:
    """Whether a daemon tries to take the role.

    Args:
        left: seconds of the present lease; 0 or less if it has ended or was given up.
        own: this daemon had the lease before it was restarted, and goes on with it.
        waited: seconds since this daemon began to wait.
    """
    return own if left > 0 else waited >= FIRST_LOOK
