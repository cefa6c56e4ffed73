"""The ladder: the ways to continue after a failure, from the cheapest to the last resort."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Rung(IntEnum):
    """A way to continue after a failure. A larger value is further down the ladder."""

    SNAPSHOT = 1
    """The newest snapshot or checkpoint."""
    ANCHOR = 2
    """The state from the start of the epoch."""
    REPLAY = 3
    """Step 0, with the run's files taken back."""
    OWN_RESUME = 4
    """Whatever the script does with its own checkpoints, as under torchrun."""
    STOP = 5
    """Exit code 3, with the state kept."""


class Obstacle(NamedTuple):
    """Something that no snapshot holds, and that is known before a failure.

    Attributes:
        cause: a noun phrase, such as "the thread that runs fill() in train.py".
        rung: the highest rung that can still be right.
        is_certain: whether the higher rungs are wrong. If they only may be, the obstacle never stops a job.
    """

    cause: str
    rung: Rung
    is_certain: bool
