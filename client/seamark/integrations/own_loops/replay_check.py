"""Checks that a step repeated after a failure matches its first execution.

Each rank records a few checksums and counters in host memory before the first update after each snapshot. A match is
not proof: the check misses differences that only matter later, and a step interrupted before its update has no record.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.random_numbers import global_generators, state_of
from seamark._torch.group import own_rank, world_size
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import some, tell_user

KEPT_STEPS = 8
LARGEST_COUNTER = 10**9
"""The limit for counters that are compared. Larger values are assumed to be timestamps or addresses."""

Marks = dict[str, int]


class ReplayCheck:
    """Checks on one rank that a step repeated after a failure matches its first execution in the run.

    ``compares`` is False after a bad step, whose repetition has to differ.
    """

    def __init__(self, memory: HostMemory | None, *, compares: bool = True) -> None:
        self._area = memory.area(f"witness {own_rank()} of {world_size()}") if memory else None
        header = self._area.read_header() if self._area and compares else b""
        self._first_time = msgspec.msgpack.decode(header, type=dict[int, Marks]) if header else {}
        self._marks: dict[int, Marks] = {}

    def before_update(self, step: int, optimizer: Any, batch: tuple[object, int], counters: Mapping[str, Any]) -> None:
        """Records a step's checksums, and warns if they differ from its first execution.

        ``batch`` holds the loop's site and the digest of the batch.
        """
        if self._area is None or step in self._marks:
            return
        marks = {name: value for name, value in counters.items() if abs(value) < LARGEST_COUNTER}
        states = msgspec.msgpack.encode([state_of(generator) for generator in global_generators().values()])
        marks |= {f"the batch at {batch[0]}": batch[1]} if batch[1] else {}
        marks |= {"the random numbers": zlib.crc32(states)} | _gradient_of(optimizer)
        first = self._first_time.pop(step, {})
        if differing := [name for name, mark in marks.items() if first.get(name, mark) != mark]:
            self._first_time = {}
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
    gradient = next((weight.grad for weight in optimizer.param_groups[0]["params"] if weight.grad is not None), None)
    return (
        {"the gradients": digest_of_batch(gradient)} if isinstance(gradient, torch.Tensor) and gradient.is_cpu else {}
    )
