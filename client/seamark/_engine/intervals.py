"""Pure functions for the snapshot, replication and checkpoint intervals that minimize lost time.

All three use the Young/Daly formula ``sqrt(2 * cost * MTBF)``, each with the MTBF of the failures it protects against.
The optimum is flat: misjudging the cost by a factor of two loses 6 % more time.
"""

from __future__ import annotations

import math
from typing import NamedTuple

LONGEST_AT_FIRST, SHARE_OF_AGE = 300.0, 1 / 48
"""The maximum interval in seconds of a young job, and the fraction of an older job's training time that replaces it."""
FIRST_MTBF, FIRST_MTBF_OF_MEMORY = 600.0, 45_000.0
"""The MTBF in seconds assumed for a new run: for any failure, and for failures that lose all snapshots."""
LOST_OF_WRITE = 0.1
"""The fraction of a checkpoint's write time that counts as lost, since the write runs beside the training."""


def longest_interval(age: float, limit: float) -> float:
    """Returns the maximum interval of a job that has trained for ``age`` seconds. ``limit`` is the user's setting.

    A run may fail much more often than it has so far. A preempted run continues in a new job, which is young again.
    """
    return min(limit, max(LONGEST_AT_FIRST, SHARE_OF_AGE * age))


def best_interval(cost: float, mtbf: float, longest: float) -> float:
    """Returns the Young/Daly interval in seconds for an operation that takes ``cost`` seconds, at most ``longest``."""
    return min(math.sqrt(2 * cost * mtbf), longest)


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

    def between_snapshots(self, cost: float, longest: float = LONGEST_AT_FIRST) -> float:
        """Returns the snapshot interval, if a snapshot delays training by ``cost`` seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.total), longest)

    def between_copies(self, cost: float, longest: float = LONGEST_AT_FIRST) -> float:
        """Returns the interval for replicating to other hosts, if a copy uses the network for ``cost`` seconds."""
        return best_interval(cost, (FIRST_MTBF + self.seconds) / (1 + self.lost_hosts), longest)

    def between_saves(self, seconds: float, longest: float = LONGEST_AT_FIRST) -> float:
        """Returns the checkpoint interval, if a write takes ``seconds``.

        The cost counts as at least one second, to limit the load on shared storage.
        """
        mtbf = (FIRST_MTBF_OF_MEMORY + self.seconds) / (1 + self.lost_memories)
        return best_interval(max(LOST_OF_WRITE * seconds, 1.0), mtbf, longest)
