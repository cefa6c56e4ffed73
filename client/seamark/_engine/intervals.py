"""Pure functions for the snapshot, replication and checkpoint intervals that minimize lost time.

All three use the Young/Daly formula ``sqrt(2 * cost * MTBF)``, each with the MTBF of the failures it protects against.
The optimum is flat: misjudging the cost by a factor of two loses 6 % more time.
"""

from __future__ import annotations

import math
from typing import NamedTuple

LONGEST = 300.0
"""The maximum interval in seconds, since a run may fail much more often than it has so far."""
FIRST_MTBF, FIRST_MTBF_OF_MEMORY = 600.0, 45_000.0
"""The MTBF in seconds assumed for a new run: for any failure, and for failures that lose all snapshots."""


def best_interval(cost: float, mtbf: float) -> float:
    """Returns the Young/Daly interval in seconds for an operation that takes ``cost`` seconds, at most `LONGEST`."""
    return min(math.sqrt(2 * cost * mtbf), LONGEST)


class Failures(NamedTuple):
    """A run's failure history across all its jobs. These fields are stored in checkpoints.

    Attributes:
        seconds: the total training time.
        total: the number of failures.
        lost_hosts: failures that could not be recovered from the host's own memory.
        lost_memories: failures that required a periodic checkpoint.
        is_stopped: whether the run saved and stopped cleanly, so that its next start does not count as a failure.
    """

    seconds: float = 0.0
    total: int = 0
    lost_hosts: int = 0
    lost_memories: int = 0
    is_stopped: bool = False

    def after_restart(self, source: str) -> Failures:
        """Returns the history updated for a restart that restored from ``source``, a ``Call.state_source``."""
        if self.is_stopped:
            return self._replace(is_stopped=False)
        lost_hosts = self.lost_hosts + (source in ("other host", "disk"))
        return Failures(self.seconds, self.total + 1, lost_hosts, self.lost_memories + (source == "disk"))

    def between_snapshots(self, cost: float) -> float:
        """Returns the snapshot interval, if a snapshot delays training by ``cost`` seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.total))

    def between_copies(self, cost: float) -> float:
        """Returns the interval for replicating to other hosts, if a copy uses the network for ``cost`` seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.lost_hosts))

    def between_saves(self, cost: float) -> float:
        """Returns the checkpoint interval, if a save takes ``cost`` seconds.

        The cost counts as at least one second, to limit the load on shared storage.
        """
        return best_interval(max(cost, 1.0), (FIRST_MTBF_OF_MEMORY + self.seconds) / (1 + self.lost_memories))
