"""Counts the steps of the script's trackers, and keeps their curves for snapshots.

After a resume, a tracker that numbers its points itself would go on from its last point, or begin at 0 if it is
offline. Repeated steps would then be in its curves twice, and all later points at other steps. This module is pure.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

import msgspec

from seamark._auto.files.curves import Curve


class LoggerSteps:
    """The steps that the points of this process would have in an undisturbed run.

    Attributes:
        following: the step of the next point, by the id of a W&B run, or by that of another run and a curve.
        curves: by the id of a W&B run.
        is_continued: whether an earlier attempt has logged points to each of these runs.
        are_restored: whether the run has gone back to earlier steps, so that the logger's own count no longer fits.
        lock: guards the curves, because any thread may log.
    """

    def __init__(self) -> None:
        self.following: dict[str, int] = {}
        self.curves: dict[str, Curve] = {}
        self.is_continued: dict[str, bool] = {}
        self.are_restored = False
        self.lock = threading.RLock()

    def count(self, run: str, step: int | None, *, commits: bool) -> int:
        """Counts a point, and returns its step. ``commits`` says whether it is the last one of that step."""
        present = self.following[run]
        if step is not None and step < present:
            return step
        present = present if step is None else step
        self.following[run] = present + commits
        return present

    def packed_curves(self) -> dict[str, bytes]:
        """Returns the curves in the form that `restore` takes."""
        with self.lock:
            return {run: msgspec.msgpack.encode(curve) for run, curve in self.curves.items()}

    def restore(self, following: Mapping[str, int], curves: Mapping[str, bytes]) -> None:
        """Goes to the counts and the curves of a snapshot."""
        with self.lock:
            self.following.update(following)
            self.are_restored = True
            for run, packed in curves.items():
                curve = msgspec.msgpack.decode(packed, type=Curve)
                # The server's summary may be that of an earlier or a later step.
                curve.changed = set(curve.latest)
                curve.rules = self.curves.get(run, curve).rules | curve.rules
                self.curves[run] = curve
