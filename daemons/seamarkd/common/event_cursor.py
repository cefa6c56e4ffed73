"""The position of a daemon or a command in the lighthouse's events, by which it notices missed ones.

The lighthouse publishes events without acknowledgement. A reader that missed some sees a gap in the numbers of a job,
or a higher number in the lighthouse's beat, and asks for a snapshot.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

Turn = Literal["old", "same", "new"]
"""Which lighthouse process an event came from: an earlier one, the current one, or a newly restarted one."""


class EventCursor:
    """The number of the last event that was read, by job, within one epoch of the lighthouse.

    A job begins at 0, so that a restarted daemon asks for all its earlier events.
    """

    def __init__(self) -> None:
        self._epoch = -1
        self._read: dict[str, int] = {}

    def turn(self, epoch: int) -> Turn:
        """Which process of the lighthouse has this epoch. A new one numbers its events from 1 again."""
        if epoch <= self._epoch:
            return "same" if epoch == self._epoch else "old"
        self._epoch = epoch
        self._read.clear()
        return "new"

    def position(self, job: str) -> int:
        return self._read.get(job, 0)

    def advance(self, job: str, sequence: int) -> None:
        """Records that all events up to this number were read."""
        self._read[job] = max(sequence, self.position(job))

    def behind(self, latest: Mapping[str, int]) -> list[str]:
        """The jobs with newer events; ``latest`` has the last number of each."""
        return [job for job, sequence in latest.items() if sequence > self.position(job)]
