"""Counts the steps of a logger that numbers its points itself, as W&B does if the script gives no ``step``.

After a resume, such a logger would go on from its last point, or begin at 0 if it is offline. Repeated steps would then
be in its curves twice, and all later points at other steps. This module is pure.
"""

from __future__ import annotations

from collections.abc import Mapping


class LoggerSteps:
    """The steps that the points of this process would have in an undisturbed run.

    Attributes:
        following: the step of the next point, by the id of the logger's run.
        is_continued: whether an earlier attempt has logged points to each of these runs.
        are_restored: whether the run has gone back to earlier steps, so that the logger's own count no longer fits.
    """

    def __init__(self) -> None:
        self.following: dict[str, int] = {}
        self.is_continued: dict[str, bool] = {}
        self.are_restored = False

    def count(self, run: str, step: int | None, *, commits: bool) -> int:
        """Counts a point, and returns its step. ``commits`` says whether it is the last one of that step."""
        present = self.following[run]
        if step is not None and step < present:
            return step
        present = present if step is None else step
        self.following[run] = present + commits
        return present

    def restore(self, saved: Mapping[str, int]) -> None:
        """Goes to the counts of a snapshot."""
        self.following.update(saved)
        self.are_restored = True

    def start_over(self, *, is_from_start: bool) -> None:
        """Notes that a loop begins without a state. Its points then get the steps that they had the first time.

        Args:
            is_from_start: False if the script may continue from a checkpoint of its own. The logger then counts.
        """
        self.are_restored = is_from_start
        if not is_from_start:
            self.following = {}
