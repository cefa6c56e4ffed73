"""Tells the user, and the later parts of a resume, that a position has been converted to another batch size."""

from __future__ import annotations

from seamark._state.loaders.samples import Resized, rescaled
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.kinds import find_loaded
from seamark._worker.connection.notices import tell_user


class Resizing:
    """The change of the batch size in the resume of this process's latest training run.

    Attributes:
        sizes: the former and the present batch size, or None if no position has been converted.
    """

    def __init__(self) -> None:
        self.sizes: tuple[int, int] | None = None

    def note(self, found: Resized) -> None:
        """Records a conversion, and names it."""
        self.sizes = found.sizes
        tell_user(found.text)

    def convert_counters(self, baseline: Baseline) -> None:
        """Converts the restored count of batches by which an Accelerator ends each accumulation."""
        if self.sizes and (kind := find_loaded("accelerate.accelerator", "Accelerator")):
            for _, accelerator in baseline.things(kind):
                accelerator.step = rescaled(accelerator.step, *self.sizes)


RESIZING = Resizing()
