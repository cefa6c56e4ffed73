"""Records signs of a training function's progress, even if it never calls ``ping()``.

The worker writes these signs to its progress page. After a fault its agent reports them, and the coordinator decides
whether restarts still help (``seamarkd.coordinator.model.failures.restart_limits``).
"""

from __future__ import annotations

import functools
import sys
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from seamark._base.job_settings import TIME_STEPS
from seamark._torch import gpu
from seamark._worker.activity.progress import ProgressPage

# A keeper imports torch and this module ahead. Then no replacement has to import the timer.
if TYPE_CHECKING or "torch" in sys.modules:
    from seamark._worker.activity.compute_time import ComputeTimer
    from seamark._worker.activity.updates import Updates

SUMMED = 8
"""The number of parameters whose sums serve as a fingerprint of the model's weights."""


class ProgressSigns:
    """Records one worker's optimizer steps, saves and errors on its progress page.

    A save alone proves nothing, because a script that does not resume writes the same checkpoints after each restart.
    So a save comes with a checksum of the weights with which the function began.
    """

    def __init__(self, page: ProgressPage) -> None:
        self._page = page
        self._sums: list[Any] = []
        """Parameter sums from the first optimizer step. They stay on the GPU until a save, so no step blocks."""
        self._timer: ComputeTimer | None = None
        self._updates: Updates | None = None
        if page.shared and "torch" in sys.modules:
            self._watch_torch(sys.modules["torch"])

    def _watch_torch(self, torch: Any) -> None:
        from seamark._worker.activity.compute_time import ComputeTimer
        from seamark._worker.activity.updates import UPDATES

        if TIME_STEPS.read():
            self._timer = ComputeTimer(self._page)
            UPDATES.listen(self._timer.before_update, in_compiled_code=False)
        UPDATES.listen(self._page.count_update, in_compiled_code=False)
        self._updates = UPDATES
        # torch.save asks this function for the device of each tensor, and then asks the next one.
        torch.serialization.register_package(-71, lambda storage: self.saved(), lambda storage, location: None)

    def begin(self, call: int) -> None:
        """Resets the progress counters on entering the function. ``call`` is the index of the wrapped call."""
        page = self._page
        page.call, page.pings_at_entry, self._sums = call + 1, page.pings, []
        page.optimizer_steps = page.collectives = page.saved_step = page.weights = page.error = 0
        page.has_saved = page.interrupted = False
        if self._timer:
            self._timer.forget()
        if self._updates:
            self._updates.listen(self._note_first_updates, in_compiled_code=False)

    def _note_first_updates(self, optimizer: Any, has_closure: bool) -> None:
        # Many scripts save the step at which they resume once more, before or after they make it.
        self._page.has_saved = False
        if self._updates and self._page.optimizer_steps > 1:
            self._updates.forget(self._note_first_updates)
        else:
            trained = [each for group in optimizer.param_groups for each in group["params"] if each.grad is not None]
            # A tensor of another library may have no sum.
            with suppress(Exception):
                self._sums = [_local(parameter.detach()).sum() for parameter in trained[-SUMMED:]]

    def saved(self) -> None:
        """Records that the script saved something at an unknown step."""
        self._page.has_saved = True
        if self._sums and not self._page.weights and self._page.shared:
            with suppress(Exception):
                if any(total.is_cuda for total in self._sums):
                    # Reading a tensor would wait for the GPU with the interpreter's lock held.
                    gpu.synchronize()
                self._page.weights = checksum([total.item() for total in self._sums])

    def fault(self, error: str, collectives: int, *, interrupted: bool) -> None:
        """Records the failure that ended the function.

        ``error`` is the exception text of this rank, or of the rank whose failure interrupted it.
        """
        self._page.error = checksum(error.partition("\n")[0])
        self._page.collectives, self._page.interrupted = collectives, interrupted


@functools.cache
def signs_of(page: ProgressPage) -> ProgressSigns:
    """Returns the `ProgressSigns` for ``page``. All calls in a process share it, because torch keeps its hooks."""
    return ProgressSigns(page)


def checksum(value: object) -> int:
    """Returns a positive checksum of a value made of numbers and strings."""
    return zlib.crc32(ascii(value).encode()) + 1


def _local(tensor: Any) -> Any:
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor
