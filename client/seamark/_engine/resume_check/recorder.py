"""Observes a training step for the trace, without waiting for the GPU."""

from __future__ import annotations

import threading
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace

from seamark._engine.resume_check.comparison import BATCH, OPTIMIZER, RNG
from seamark._state.random_numbers import get_random_numbers
from seamark._state.tracked_state import TrackedState
from seamark._storage.traces import StepRecord
from seamark._torch import gpu
from seamark._torch.hooks import BackwardHook
from seamark._torch.modules import loss_scale
from seamark._torch.tensors import has_memory, local
from seamark._worker.activity.steps import timed
from seamark._worker.activity.updates import UPDATES
from seamark._worker.errors.hook_errors import contained

MOST_LOSSES, MOST_RATES = 4, 8
"""The number of backward passes and of distinct learning rates that are recorded in a step."""


class _Observation(NamedTuple):
    """A record without its latest loss. If that is copied from a GPU, it is valid once the event has happened."""

    record: StepRecord
    loss: torch.Tensor | None = None
    copied: Any = None


class Recorder:
    """Records steps on one rank. The hooks exist only between `begin` and `end`.

    Args:
        on_observed: a method that is called in the step, after each observation. Its object is not kept alive.
    """

    def __init__(self, state: TrackedState, on_observed: Callable[[], None]) -> None:
        self._state, self._on_observed = state, weakref.WeakMethod(on_observed)
        self._observations: deque[_Observation] = deque()
        self._latest = StepRecord(-1)
        self._hook: BackwardHook | None = None
        self._record: StepRecord | None = None
        self._step = self._thread = self._losses = 0

    def begin(self, step: int) -> None:
        """Starts recording the step that the calling thread is about to run. Call `end` before the next one."""
        self._step, self._thread, self._record, self._losses = step, threading.get_ident(), None, 0
        method = weakref.WeakMethod(self._before_backward)
        self._hook = BackwardHook(lambda outputs: (found := method()) and found(outputs), only_losses=True)
        UPDATES.call_before_write(self.before_update)

    def end(self) -> None:
        """Removes the hooks."""
        if hook := self._hook:
            self._hook = None
            hook.remove()
            UPDATES.cancel(self.before_update)

    def before_update(self, optimizer: object = None) -> None:
        """Records a step that updates its weights without a backward pass."""
        if self._record is None:
            self._observe(None)

    def _before_backward(self, outputs: Any) -> None:
        if self._losses < MOST_LOSSES:
            self._observe(next(iter(outputs), None))

    @timed
    def _observe(self, root: object) -> None:
        if self._hook is None or self._thread != threading.get_ident() or gpu.is_capturing():
            return
        self._losses += root is not None
        with contained():
            self._record = self._record or StepRecord(self._step, self._rates(), self._digests())
            self._observations.append(self._with_loss(self._record, root))
        if on_observed := self._on_observed():
            on_observed()

    def wait_for(self, step: float) -> None:
        """Waits until the GPU has copied the losses of the steps before ``step``. Any thread may call it."""
        for each in self._observations.copy():
            if each.copied is not None and each.record.step < step:
                each.copied.synchronize()

    def collect(self) -> Iterator[StepRecord]:
        """Yields the records whose values have arrived. A step's record comes again with each further loss."""
        while self._observations and (self._observations[0].copied is None or self._observations[0].copied.query()):
            record, loss, copied = self._observations.popleft()
            record = self._latest if self._latest.step == record.step else record
            if loss is not None:
                precision = max(record.precision, torch.finfo(loss.dtype).eps)
                losses = (*record.losses, loss.item())
                record = replace(record, losses=losses, precision=precision, on_gpu=copied is not None)
            self._latest = record
            yield record

    def _with_loss(self, record: StepRecord, root: Any) -> _Observation:
        # The inner stages of a pipeline start their backward pass from activations.
        if not (isinstance(root, torch.Tensor) and has_memory(root) and root.is_floating_point()):
            return _Observation(record)
        if (loss := local(root.detach())).numel() != 1 or not (loss.is_cpu or loss.is_cuda):
            return _Observation(record)
        if (scale := self._loss_scale()) is not None and scale.device == loss.device:
            loss = loss / scale.reshape(())
        if loss.is_cpu:
            return _Observation(record, loss)
        with torch.cuda.device(loss.device):
            copy, copied = loss.to("cpu", non_blocking=True), torch.cuda.Event(blocking=True)
            copied.record()
        return _Observation(record, copy, copied)

    def _loss_scale(self) -> torch.Tensor | None:
        scalers = (thing for thing in self._state.whole.values() if isinstance(thing, torch.amp.GradScaler))
        return next((loss_scale(scaler) for scaler in scalers if scaler.is_enabled()), None)

    def _rates(self) -> tuple[float, ...]:
        rates = (group.get("lr") for _, found in self._state.state.optimizers() for group in found.param_groups)
        return tuple(dict.fromkeys(float(rate) for rate in rates if _is_on_host(rate)))[:MOST_RATES]

    def _digests(self) -> dict[str, int]:
        states, epoch = get_random_numbers(), self._state.epoch()
        digests = {RNG + name: zlib.crc32(states[name].numpy()) for name in ("torch", "cuda") if name in states}
        # Only the hashes of numbers are the same in each process.
        digests[f"{RNG}random"] = hash(states["random"][1])
        digests[f"{RNG}NumPy"] = hash((*states["numpy"][1], states["numpy"][2]))
        digests[OPTIMIZER] = hash(tuple(_progress_of(found) for _, found in self._state.state.optimizers()))
        return digests | ({BATCH: epoch.traced_digest} if epoch and epoch.traced_digest else {})


def _is_on_host(number: Any) -> bool:
    """Returns whether ``number`` is a scalar that can be read without waiting for a GPU."""
    return isinstance(number, int | float) or (type(number) is torch.Tensor and number.is_cpu and number.numel() == 1)


def _progress_of(optimizer: Any) -> int:
    """Returns the step count of an optimizer's first weight, or else whether that has a state.

    With a low learning rate, the losses would not show soon enough that this state is lost.
    """
    weights = (weight for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad)
    entry = getattr(optimizer, "state", {}).get(next(weights, None), {})
    if not isinstance(entry, dict):
        return 0
    if "step" in entry:
        return int(entry["step"]) if _is_on_host(entry["step"]) else 0
    return any(isinstance(value, torch.Tensor) for value in entry.values())
