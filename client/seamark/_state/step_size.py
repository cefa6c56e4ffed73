"""Measures how many samples a step takes, which tells gradient accumulation from a smaller global batch."""

from __future__ import annotations

import statistics
import sys
from collections import Counter, deque
from collections.abc import Callable
from typing import NamedTuple

from seamark._state.loaders.passes import running_passes

MEASUREMENTS = 3
"""The number of latest steps whose median counts. A step may also evaluate, or complete a begun accumulation."""
MOST_TRIES = 8
"""The most steps that a process waits for these. A step across the end of an epoch can't be measured."""


class StepSize(NamedTuple):
    """What one step of a rank consumes. It is saved as a tuple, so new fields come last.

    Attributes:
        samples, batches: what it takes from DataLoaders that have a batch size.
        schedule_steps: how often it steps the LR schedulers.
        by_loader: the samples and batches from each loader that it reads, after the type and length of its dataset.
    """

    samples: int
    batches: int
    schedule_steps: int
    by_loader: tuple[tuple[str, int, int], ...] = ()

    def comparable_to(self, other: StepSize) -> StepSize:
        """Returns this size without the loaders that ``other`` has not read, unless the two have none in common.

        A script may read a second loader in only some of its steps.
        """
        kinds = {kind for kind, _, _ in other.by_loader}
        common = [(samples, batches) for kind, samples, batches in self.by_loader if kind in kinds]
        if not common:
            return self
        return StepSize(sum(each for each, _ in common), sum(each for _, each in common), self.schedule_steps)


class _Counts(NamedTuple):
    """The counters before a step. ``passes`` has each pass's number of yielded batches, batch size and kind."""

    step: int
    passes: dict[int, tuple[int, int, str]]
    schedule_steps: int


class StepMeter:
    """Measures a step if the duties run before and after it anyway, as in the first steps and after a snapshot.

    Attributes:
        latest: the size of the run's latest measured steps, if there are any.
        first: the size of this process's first step, if that could be measured.
    """

    def __init__(self) -> None:
        self.latest: StepSize | None = None
        self.first: StepSize | None = None
        self._before: _Counts | None = None
        self._sizes: deque[StepSize] = deque(maxlen=MEASUREMENTS)
        self._tries = 0
        self._waiting: list[Callable[[StepSize | None], None]] = []

    def when_known(self, receive: Callable[[StepSize | None], None]) -> None:
        """Calls ``receive`` after the first steps with their size, or with None if they could not be measured."""
        self._waiting.append(receive)

    def before_step(self, step: int, schedule_steps: int) -> int:
        """A duty. ``schedule_steps`` is how often the LR schedulers have stepped so far."""
        passes = {
            each.serial: (each.handed, each.batching.size, each.kind) for each in running_passes() if each.batching.size
        }
        before, self._before = self._before, _Counts(step, passes, schedule_steps)
        if before and before.step == step - 1:
            self._tries += 1
            if size := _size_between(before, self._before):
                self.first = size if self._tries == 1 else self.first
                self._sizes.append(size)
                self.latest = statistics.median_low(self._sizes)
        if len(self._sizes) == MEASUREMENTS or self._tries >= MOST_TRIES:
            self.end()
        return step + 1 if self._waiting else sys.maxsize

    def end(self) -> None:
        """Gives the receivers of `when_known` what is known by now."""
        while self._waiting:
            self._waiting.pop(0)(self.latest if self._sizes else None)


def _size_between(before: _Counts, after: _Counts) -> StepSize | None:
    """Returns the size of a step, or None if it has taken no batch or has ended a pass."""
    if not before.passes.keys() <= after.passes.keys():
        return None
    samples = Counter[str]()
    batches = Counter[str]()
    for serial, (handed, size, kind) in before.passes.items():
        taken = after.passes[serial][0] - handed
        dataset, _, _ = kind.rsplit(" ", 2)
        samples[dataset] += taken * size
        batches[dataset] += taken
    by_loader = tuple((kind, count, batches[kind]) for kind, count in sorted(samples.items()) if count)
    if not by_loader:
        return None
    return StepSize(samples.total(), batches.total(), after.schedule_steps - before.schedule_steps, by_loader)
