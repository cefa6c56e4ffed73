"""The position and the sums of a ``Trainer`` loop that keeps them in local variables, as in transformers 4."""

from __future__ import annotations

import contextlib
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from types import CodeType, ModuleType
from typing import Any

from seamark._base.patching import wrapped
from seamark._state.variables import scopes

VARIABLES = (
    "train_dataloader", "epoch", "epochs_trained", "steps_trained_in_current_epoch", "resume_from_checkpoint", "step",
    "tr_loss",
)  # fmt: skip
"""The variables that such a loop must have."""


def is_inline(code: CodeType) -> bool:
    """Whether `InlineLoop` can drive the loop in ``code``."""
    names = {*code.co_varnames, *code.co_cellvars}
    counts_batches = "steps_skipped" in names or "get_batch_samples" in code.co_names
    return counts_batches and names.issuperset(VARIABLES)


class InlineLoop:
    """The running call of a loop for which `is_inline` holds. Construct it in one of the loop's callbacks."""

    def __init__(self, code: CodeType) -> None:
        self._frame = next(frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code is code)

    @property
    def module(self) -> ModuleType:
        """The module in which the loop looks up functions."""
        return sys.modules[self._frame.f_globals["__name__"]]

    def __getitem__(self, name: str) -> Any:
        return scopes.locals_of(self._frame)[name]

    def assign(self, **values: object) -> None:
        """Sets those of the given variables that the loop has."""
        scopes.assign_locals(self._frame, values)

    def begin_with(self, epoch: int) -> None:
        """Has the loop begin with the first batch of ``epoch``, even if the trainer has loaded a checkpoint."""
        self.assign(epochs_trained=epoch, steps_trained_in_current_epoch=0, resume_from_checkpoint=None)

    @contextlib.contextmanager
    def passing(self, batches: int, per_step: int) -> Iterator[None]:
        """Has the loop count the first ``batches`` of its epoch as done. Leave the block when it asks for the next."""
        if "get_batch_samples" not in self._frame.f_code.co_names:
            yield
            self.assign(steps_skipped=batches)
            return
        passed = iter(range(batches // per_step))

        def get_batch_samples(original: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
            return original(*arguments, **named) if next(passed, None) is None else ([], None)

        with wrapped(self["self"], get_batch_samples=get_batch_samples):
            yield
        self.assign(step=batches // per_step * per_step - 1)

    def sums(self) -> dict[str, Any]:
        """Returns the loss since the last log, and the count by which older loops accumulate across epochs."""
        variables = scopes.locals_of(self._frame)
        return {"loss": variables["tr_loss"], "batches": variables.get("total_batched_samples", 0)}

    def load_sums(self, saved: Mapping[str, Any]) -> None:
        """Restores a result of `sums`."""
        self["tr_loss"].copy_(saved["loss"])
        self.assign(total_batched_samples=saved["batches"])
