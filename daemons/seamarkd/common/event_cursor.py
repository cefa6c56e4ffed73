"""Tracks a reader's position in the lighthouse's event stream, in order to detect missed events.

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
        """Classifies a lighthouse epoch as old, same or new. A new epoch resets the cursor, as numbering restarts."""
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
        """Returns the jobs with unread events. ``latest`` maps each job to its latest sequence number."""
        return [job for job, sequence in latest.items() if sequence > self.position(job)]
