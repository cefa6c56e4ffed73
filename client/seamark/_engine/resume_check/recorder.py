"""Observes a training step for the trace, without waiting for the GPU."""

from __future__ import annotations

import threading
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace

from seamark._engine.resume_check.batch_window import BatchWindow
from seamark._engine.resume_check.circumstances import machine_digests
from seamark._engine.resume_check.samples import Sample, sample_gradients, sample_state, to_host
from seamark._engine.resume_check.step_effect import StepEffect
from seamark._state.loaders.batch_digest import TracedBatch
from seamark._state.random_numbers import get_random_numbers
from seamark._state.tracked_state import TrackedState
from seamark._storage.traces import (
    BATCH,
    DATA,
    GRADIENTS,
    LOOP,
    OPTIMIZER,
    OPTIMIZER_STATE,
    RNG,
    STEPS_ON_GPU,
    WEIGHTS,
    StepRecord,
)
from seamark._torch import gpu
from seamark._torch.hooks import BackwardHook, is_inferring_shapes
from seamark._torch.modules import loss_scale
from seamark._torch.tensors import has_memory, local
from seamark._worker.activity.steps import timed
from seamark._worker.activity.updates import UPDATES
from seamark._worker.errors.hook_errors import contained

MOST_LOSSES, MOST_RATES = 4, 8
"""The number of backward passes and of distinct learning rates that are recorded in a step."""


class _Observation:
    """Changes of a step's record. They may read copies from a GPU, and so have to wait for the ``events``."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.changes: list[Callable[[StepRecord], StepRecord]] = []
        self.events: list[Any] = []


class Recorder:
    """Records steps on one rank. The hooks exist only between `begin` and `end`.

    Args:
        on_observed: a method that is called in the step, after each observation. Its object is not kept alive.

    Attributes:
        losses: the number of backward passes that have been observed in the latest step.
        accumulated: the number of backward passes before the latest recorded update, and at least 1.
        window: takes the batches of the latest step, also after `end`; None if these are not recorded.
    """

    def __init__(self, state: TrackedState, on_observed: Callable[[], None]) -> None:
        self._state, self._on_observed = state, weakref.WeakMethod(on_observed)
        self._observations: deque[_Observation] = deque()
        self._latest = StepRecord(-1)
        self._hook: BackwardHook | None = None
        self._step = self._thread = self.losses = self._passes = 0
        self.accumulated = 1
        self._has_snapshot = self._is_observed = self._has_updated = False
        self._without_gradients: dict[int, int] = {}
        """The numbers of the optimizers whose first gradients since the latest snapshot are missing, by their id."""
        self._effect: StepEffect | None = None
        self.window: BatchWindow | None = None

    def begin(self, step: int, *, has_snapshot: bool) -> None:
        """Starts recording the step that the calling thread is about to run. Call `end` before the next one.

        With ``has_snapshot``, a run may resume from this step, so its state and its first gradients are recorded too.
        """
        self._step, self._thread, self.losses = step, threading.get_ident(), 0
        self._has_snapshot, self._is_observed, self._has_updated = has_snapshot, False, False
        self._passes = 0
        self.window = BatchWindow(step, is_whole=True)
        if has_snapshot:
            self._without_gradients = {id(found): number for number, found in enumerate(self._optimizers())}
        method = weakref.WeakMethod(self._before_backward)
        self._hook = BackwardHook(lambda outputs: (found := method()) and found(outputs), only_losses=True)
        UPDATES.call_before_write(self.before_update)

    def watch_effect(self) -> None:
        """Has `after_step` record what the step does to the weights. Call it right after `begin`."""
        self._effect = StepEffect(self._state)

    def after_step(self) -> None:
        """Notes that the step is complete."""
        if self._effect and self._is_observed and self._can_observe():
            observation = _Observation(self._step)
            observation.changes.append(partial(_with_digests, self._effect.samples()))
            observation.events = self._effect.events
            self._observations.append(observation)

    def end(self) -> None:
        """Removes the hooks."""
        self._effect = None
        if hook := self._hook:
            self._hook = None
            hook.remove()
            UPDATES.cancel(self.before_update)

    def before_update(self, optimizer: object = None) -> None:
        """Records the first gradients of an optimizer, and a step that updates its weights without a backward pass."""
        if not self._is_observed:
            self._observe(None)
        if self._hook and not self._has_updated:
            self._has_updated = True
            self.accumulated = max(self._passes, 1)
            # An update by hand is reported ahead of the backward pass that precedes it.
            self._note(self._step, update_at=max(self.losses, 1))
        if id(optimizer) in self._without_gradients and self._can_observe():
            self._observe_gradients(optimizer)
        elif self._is_behind_proxy(optimizer) and self._can_observe() and (on_observed := self._on_observed()):
            # There are no gradients to record, but a probe has to end before this update.
            on_observed()

    def _is_behind_proxy(self, optimizer: object) -> bool:
        """Whether ``optimizer`` updates for one whose gradients are awaited, as the one inside of ZeRO does."""
        awaited = (found for found in self._optimizers() if id(found) in self._without_gradients)
        return any(getattr(found.register_step_pre_hook, "__self__", found) is optimizer for found in awaited)

    @property
    def awaits_gradients(self) -> bool:
        """Whether the step's first update is still to come, and will have its gradients recorded."""
        return bool(self._without_gradients) and not self._has_updated

    def add_batch(self, loader: str, number: int, batch: object, indices: int | None) -> int:
        """Adds a batch to `window`. Returns how many batches of its loader that has now."""
        assert self.window is not None
        count = self.window.add(loader, number, TracedBatch.of(batch).digest, indices)
        self._note(self.window.step, batches=self.window.digests, indices=self.window.indices)
        return count

    def _note(self, step: int, **fields: Any) -> None:
        observation = _Observation(step)
        observation.changes.append(partial(replace, **fields))
        self._observations.append(observation)

    def _before_backward(self, outputs: Any) -> None:
        # A chunked loss runs backward passes there, which the same step lacks in another process.
        if is_inferring_shapes():
            return
        self._passes += 1
        if self.losses < MOST_LOSSES:
            self._observe(next(iter(outputs), None))

    def _can_observe(self) -> bool:
        return self._hook is not None and self._thread == threading.get_ident() and not gpu.is_capturing()

    @timed
    def _observe(self, root: object) -> None:
        if not self._can_observe():
            return
        self.losses += root is not None
        with contained():
            observation = _Observation(self._step)
            if not self._is_observed:
                self._is_observed = True
                self._add_begin(observation)
            self._add_loss(observation, root)
            self._observations.append(observation)
        if on_observed := self._on_observed():
            on_observed()

    @timed
    def _observe_gradients(self, optimizer: object) -> None:
        name = f"{GRADIENTS}{self._without_gradients.pop(id(optimizer))}"
        with contained():
            observation = _Observation(self._step)
            observation.changes.append(partial(_with_gradients, name, sample_gradients(optimizer, observation.events)))
            self._observations.append(observation)
        if on_observed := self._on_observed():
            on_observed()

    def wait_for(self, step: float) -> None:
        """Waits until the GPU has copied the values of the steps before ``step``. Any thread may call it."""
        for each in self._observations.copy():
            for event in each.events if each.step < step else ():
                event.synchronize()

    def collect(self) -> Iterator[StepRecord]:
        """Yields the records whose values have arrived. A step's record comes again with each further observation."""
        while self._observations and all(event.query() for event in self._observations[0].events):
            observation = self._observations.popleft()
            if self._latest.step != observation.step:
                self._latest = StepRecord(observation.step)
            for change in observation.changes:
                self._latest = change(self._latest)
            yield self._latest

    def _add_begin(self, observation: _Observation) -> None:
        optimizers, samples = self._optimizers(), {}
        # Without an optimizer, nothing shows when the weights change.
        update_at = None if optimizers else 1
        observation.changes.append(partial(replace, rates=self._rates(), digests=self._digests(), update_at=update_at))
        if variables := self._state.variables:
            observation.changes.append(partial(replace, timers=variables.clocks.values()))
        counts = (_first_entry(found).get("step") for found in optimizers)
        if on_gpu := [count for count in counts if isinstance(count, torch.Tensor) and count.is_cuda]:
            samples[STEPS_ON_GPU] = Sample(enumerate(on_gpu), 1, observation.events)
        if self._has_snapshot and optimizers:
            samples[WEIGHTS], samples[OPTIMIZER_STATE] = sample_state(optimizers, observation.events)
        if samples:
            observation.changes.append(partial(_with_digests, samples))

    def _add_loss(self, observation: _Observation, root: Any) -> None:
        # The inner stages of a pipeline start their backward pass from activations.
        if not (isinstance(root, torch.Tensor) and has_memory(root) and root.is_floating_point()):
            return
        if (loss := local(root.detach())).numel() != 1 or not (loss.is_cpu or loss.is_cuda):
            return
        if (scale := self._loss_scale()) is not None and scale.device == loss.device:
            loss = loss / scale.reshape(())
        observation.changes.append(partial(_with_loss, to_host(loss, observation.events), on_gpu=loss.is_cuda))

    def _loss_scale(self) -> torch.Tensor | None:
        scalers = (thing for thing in self._state.whole.values() if isinstance(thing, torch.amp.GradScaler))
        return next((loss_scale(scaler) for scaler in scalers if scaler.is_enabled()), None)

    def _optimizers(self) -> list[torch.optim.Optimizer]:
        return [found for _, found in self._state.state.optimizers()]

    def _rates(self) -> tuple[float, ...]:
        rates = (group.get("lr") for found in self._optimizers() for group in found.param_groups)
        return tuple(dict.fromkeys(float(rate) for rate in rates if _is_on_host(rate)))[:MOST_RATES]

    def _digests(self) -> dict[str, int]:
        states, epoch = get_random_numbers(), self._state.epoch()
        digests = {RNG + name: zlib.crc32(states[name].numpy()) for name in ("torch", "cuda") if name in states}
        # Only the hashes of numbers are the same in each process.
        digests[f"{RNG}random"] = hash(states["random"][1])
        digests[f"{RNG}NumPy"] = hash((*states["numpy"][1], states["numpy"][2]))
        digests[OPTIMIZER] = hash(tuple(map(_progress_of, self._optimizers())))
        # Also if it is 0, so that a fused optimizer that has lost its state has something to compare.
        digests[STEPS_ON_GPU] = 0
        if epoch and (traced := epoch.traced_batch).digest:
            digests[DATA if traced.has_data else BATCH] = traced.digest
            digests[LOOP] = zlib.crc32(ascii(epoch.loop).encode())
        return digests | machine_digests()


def _with_loss(loss: torch.Tensor, record: StepRecord, *, on_gpu: bool) -> StepRecord:
    precision = max(record.precision, torch.finfo(loss.dtype).eps)
    return replace(record, losses=(*record.losses, loss.item()), precision=precision, on_gpu=on_gpu)


def _with_digests(samples: dict[str, Sample], record: StepRecord) -> StepRecord:
    return replace(record, digests=record.digests | {name: sample.digest() for name, sample in samples.items()})


def _with_gradients(name: str, sample: Sample, record: StepRecord) -> StepRecord:
    # Gradients that are missing or 0 are equal in any run.
    if not (digest := sample.digest()):
        return record
    return replace(record, digests=record.digests | {name: digest}, gradient_norm=record.gradient_norm or sample.norm())


def _is_on_host(number: Any) -> bool:
    """Returns whether ``number`` is a scalar that can be read without waiting for a GPU."""
    return isinstance(number, int | float) or (type(number) is torch.Tensor and number.is_cpu and number.numel() == 1)


def _first_entry(optimizer: Any) -> dict[str, Any]:
    """Returns the state of an optimizer's first trained weight."""
    weights = (weight for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad)
    entry = getattr(optimizer, "state", {}).get(next(weights, None), {})
    return entry if isinstance(entry, dict) else {}


def _progress_of(optimizer: Any) -> int:
    """Returns the step count of an optimizer's first weight if it is in host memory, or else whether it has a state."""
    entry = _first_entry(optimizer)
    if "step" in entry:
        return int(entry["step"]) if _is_on_host(entry["step"]) else 0
    return any(isinstance(value, torch.Tensor) for value in entry.values())
