"""Finds the causes for which the second pass of a right run is unlike its first. This module is pure."""

from __future__ import annotations

import ctypes
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from seamark._engine.resume_check.batch_window import begun_loaders, used_loaders
from seamark._engine.resume_check.evidence import Chance
from seamark._engine.resume_check.losses import is_other
from seamark._storage.traces import GPU, RNG, StepRecord

TURNS = 3
"""The number of times that a learning rate must turn between speeding up and slowing down, to count as irregular."""
JITTER = 1e-4
"""The least change in the slope of a learning rate that rounding does not explain, relative to that slope."""

Records = Mapping[int, StepRecord]


class Circumstances(NamedTuple):
    """What a rank knows about its run besides the records.

    Attributes:
        simulators, unseeded: as in ``Suspects``.
        cudnn_dropouts: the recurrent layers whose dropout has an RNG that torch can't read.
        has_generator: whether a model can generate text.
        has_engine: whether the process has loaded an inference engine, which samples with an RNG of its own.
        was_deterministic: as ``RankTrace.is_deterministic``.
        presumes_determinism: whether to judge as if the kernels were known to repeat each bit, also on a GPU.
        is_edited: whether the user has changed the script or its variables since the first pass.
        has_compiled: whether the process uses ``torch.compile``, whose kernels depend on the shapes that it has met.
        has_other_frozen: as in ``Suspects``.
    """

    simulators: tuple[str, ...] = ()
    unseeded: tuple[str, ...] = ()
    cudnn_dropouts: tuple[str, ...] = ()
    has_generator: bool = False
    has_engine: bool = False
    was_deterministic: bool = False
    presumes_determinism: bool = False
    is_edited: bool = False
    has_compiled: bool = False
    has_other_frozen: bool = False


def first_chance(first: Records, again: Records, resumed_from: int, known: Circumstances) -> Chance:
    """Returns the first chance that the second pass has met."""
    steps = sorted(step for step in first.keys() & again.keys() if step >= resumed_from)
    for cause in _lasting_causes(first, again, steps, known):
        return Chance(resumed_from, cause)
    timed_at = min(_timed_steps(first, again, steps), default=math.inf)
    for step in steps:
        if _has_recovered(first[step], again[step]):
            return Chance(step, "a value that was not finite in the first pass")
        if step >= timed_at and other_generators(first[step], again[step]):
            return Chance(step, "an evaluation or a log that was due at another step")
    return Chance()


def _has_recovered(before: StepRecord, now: StepRecord) -> bool:
    """Returns whether only the first pass has a loss or gradients that are not finite, as after a passing fault."""
    pairs = [*zip(before.losses, now.losses, strict=False), (before.gradient_norm, now.gradient_norm)]
    return any(math.isfinite(new) and not math.isfinite(old) for old, new in pairs)


def other_generators(before: StepRecord, now: StepRecord) -> list[str]:
    """Returns the names of the global generators that have different states in two records."""
    return [name.removeprefix(RNG) for name in now.digests if name.startswith(RNG) and is_other(name, before, now)]


def _lasting_causes(first: Records, again: Records, steps: Sequence[int], known: Circumstances) -> Iterator[str]:
    yield from (f"the simulator in {name}" for name in known.simulators)
    yield from (f"unseeded data from {name}" for name in known.unseeded)
    yield from (f"cuDNN's dropout in {name}" for name in known.cudnn_dropouts)
    states_on_gpu = {record.digests.get(f"{RNG}cuda") for record in first.values()} - {None}
    draws_on_gpu = len(states_on_gpu) > 1
    has_other_gpu = any(is_other(GPU, first[step], again[step]) for step in steps)
    if draws_on_gpu and has_other_gpu:
        yield "the RNG of another model of GPU"
    # One other token changes all that follow, so the noise of a forward pass is enough to change the first loss.
    samples = (known.has_generator and draws_on_gpu) or (known.has_engine and bool(states_on_gpu))
    if samples:
        yield "sampling from the model"


def _timed_steps(first: Records, again: Records, steps: Sequence[int]) -> Iterator[int]:
    """Yields the steps in which only one of the passes has reset a timer, or has begun to read another loader."""
    observed = [step for step in steps if first[step].is_of_step and again[step].is_of_step]
    for earlier, later in itertools.pairwise(observed):
        if _reset_timers(first[earlier], first[later]) != _reset_timers(again[earlier], again[later]):
            yield later
    if not steps:
        return
    for step in first.keys() | again.keys():
        before = first[step].batches if step in first else {}
        now = again[step].batches if step in again else {}
        if steps[0] <= step <= steps[-1] and begun_loaders(before) - used_loaders(now):
            yield step
        # The first step may build a lost cache again, and the failure may have cut the last one short.
        if steps[0] < step < max(first) and begun_loaders(now) - used_loaders(before):
            yield step


def _reset_timers(earlier: StepRecord, later: StepRecord) -> set[int]:
    return {number for number, (old, new) in enumerate(zip(earlier.timers, later.timers, strict=False)) if old != new}


def follows_clock(first: Records, number: int, rate: float) -> bool:
    """Returns whether a learning rate of the second pass may have been computed from the elapsed time.

    A schedule by steps is smooth, or else it repeats its values. ``number`` is the place of the rate in the records.
    """
    rates = {step: record.rates[number] for step, record in first.items() if len(record.rates) > number}
    if rate in rates.values():
        return False
    # The rounding of a rate in a tensor is irregular too.
    if all(ctypes.c_float(each).value == each for each in rates.values()):
        return False
    slopes = {step: rates[step + 1] - rates[step] for step in rates if step + 1 in rates}
    bends = {step: slopes[step + 1] - slopes[step] for step in sorted(slopes) if step + 1 in slopes}
    signs = [bend > 0 for step, bend in bends.items() if 0 < JITTER * abs(slopes[step]) < abs(bend)]
    return sum(one != other for one, other in itertools.pairwise(signs)) >= TURNS
