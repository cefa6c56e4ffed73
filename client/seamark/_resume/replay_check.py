"""Checks that a step repeated after a failure matches its first execution.

Each rank records a few checksums and counters in host memory before the first update after each snapshot. A match is
not proof: the check misses differences that only matter later, and a step interrupted before its update has no record.
"""

from __future__ import annotations

import contextlib
import threading
import zlib
from typing import Any

import msgspec
import torch

from seamark._engine.training_run import TrainingRun
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.random_numbers import global_generators, state_of
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import own_rank, world_size
from seamark._worker.hook_errors import contained
from seamark._worker.notices import some, tell_user
from seamark._worker.updates import UPDATES

KEPT_STEPS = 8
LARGEST_COUNTER = 10**9
"""The limit for counters that are compared. Larger values are assumed to be timestamps or addresses."""

Marks = dict[str, int]


class ReplayCheck:
    """Checks on one rank that a step repeated after a failure matches its first execution in the run."""

    def __init__(self, run: TrainingRun, state: TrackedState) -> None:
        self._run, self._state, memory = run, state, run.training.memory
        self._area = memory.area(f"witness {own_rank()} of {world_size()}") if memory else None
        # The repetition of a bad step has to differ.
        header = self._area.read_header() if self._area and not run.repeats_bad_step else b""
        self._first_time = msgspec.msgpack.decode(header, type=dict[int, Marks]) if header else {}
        self._marks: dict[int, Marks] = {}
        self._thread: int | None = None
        """The thread whose next update is recorded, if any."""

    def expect_update(self) -> None:
        """Has the calling thread's next update recorded and compared."""
        if self._area:
            self._thread = threading.get_ident()
            UPDATES.call_before_write(self._before_any_update)

    def stop_comparing(self) -> None:
        """Forgets the first execution. Call it once the repeated steps are over."""
        self._first_time = {}

    def _before_any_update(self, optimizer: Any) -> None:
        # The generator of a failed loop may linger in its step, while the script already trains other objects.
        state = self._state.state
        weights = {id(weight) for group in optimizer.param_groups[:1] for weight in group["params"]}
        if state.updated_optimizers(UPDATES.count - 1) or not weights.isdisjoint(map(id, state.all_parameters())):
            self.before_update(optimizer)

    def before_update(self, optimizer: Any) -> None:
        """Records an expected update's checksums, and warns if they differ from its first execution."""
        if self._thread == threading.get_ident() and self._run.is_in_step:
            self._thread = None
            UPDATES.cancel(self._before_any_update)
            with contained():
                self._record(self._run.step, optimizer)

    def _record(self, step: int, optimizer: Any) -> None:
        assert self._area is not None
        counters, epoch = self._state.variables.counters() if self._state.variables else {}, self._state.epoch()
        marks = {name: value for name, value in counters.items() if abs(value) < LARGEST_COUNTER}
        states = msgspec.msgpack.encode([state_of(generator) for generator in global_generators().values()])
        marks |= {f"the batch of {epoch.call}": epoch.last_digest} if epoch and epoch.last_digest else {}
        marks |= {"the random numbers": zlib.crc32(states)} | _gradient_of(optimizer)
        first = self._first_time.pop(step, {})
        if differing := [name for name, mark in marks.items() if first.get(name, mark) != mark]:
            self.stop_comparing()
            tell_user(
                f"rank {own_rank()} has repeated step {step}, and these differ from the first time: "
                f"{some(differing, ', ')}. So the result differs from that of an undisturbed run, unless the script "
                "is not deterministic anyway. seamark verify shows the first object that differs"
            )
        self._marks = {earlier: found for earlier, found in self._marks.items() if earlier > step - KEPT_STEPS}
        self._marks[step] = marks
        with contextlib.suppress(OSError):
            self._area.write_header(msgspec.msgpack.encode(self._marks))


def _gradient_of(optimizer: Any) -> Marks:
    """Returns a digest of the optimizer's first gradient, if it is on the CPU.

    GPU gradients are skipped, because kernels may be nondeterministic and reading the result would stall the step.
    """
    weights = (weight for group in optimizer.param_groups[:1] for weight in group["params"])
    gradient = next((weight.grad for weight in weights if weight.grad is not None), None)
    return (
        {"the gradients": digest_of_batch(gradient)} if isinstance(gradient, torch.Tensor) and gradient.is_cpu else {}
    )
