"""The intervals of snapshots, of their copies to other hosts, and of saves that lose the least time. It is pure.

All three are Young and Daly's ``sqrt(2 * cost * MTBF)``, each with the failures that need it. The optimum is flat: a
cost that is wrong by a factor of two loses 6 % more.
"""

from __future__ import annotations

import math
from typing import NamedTuple

LONGEST = 300.0
"""Seconds. No interval is longer, because a training may be much less lucky than it has been."""
FIRST_MTBF, FIRST_MTBF_OF_MEMORY = 600.0, 45_000.0
"""The seconds between failures that a new training expects: of any kind, and with the loss of all its snapshots."""


def best_interval(cost: float, mtbf: float) -> float:
    """The seconds between two protections that cost so many seconds each."""
    return min(math.sqrt(2 * cost * mtbf), LONGEST)


class Failures(NamedTuple):
    """What a training has been through, in all its jobs. Saved states have these fields.

    Attributes:
        seconds: the time that it has trained.
        total: all failures.
        lost_hosts: those that a host's own memory could not repair.
        lost_memories: those that needed a periodic save.
        is_stopped: whether it has saved and stopped in order, so that its next start follows no failure.
    """

    seconds: float = 0.0
    total: int = 0
    lost_hosts: int = 0
    lost_memories: int = 0
    is_stopped: bool = False

    def after_restart(self, source: str) -> Failures:
        """Counts the failure after which the state has come from this ``Call.state_source``."""
        if self.is_stopped:
            return self._replace(is_stopped=False)
        lost_hosts = self.lost_hosts + (source in ("other host", "disk"))
        return Failures(self.seconds, self.total + 1, lost_hosts, self.lost_memories + (source == "disk"))

    def between_snapshots(self, cost: float) -> float:
        """The interval of snapshots that delay the training by so many seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.total))

    def between_copies(self, cost: float) -> float:
        """The interval of copies to other hosts that occupy the network for so many seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.lost_hosts))

    def between_saves(self, cost: float) -> float:
        """The interval of saves that take so many seconds. One counts as a second at least, to spare shared disks."""
        return best_interval(max(cost, 1.0), (FIRST_MTBF_OF_MEMORY + self.seconds) / (1 + self.lost_memories))
