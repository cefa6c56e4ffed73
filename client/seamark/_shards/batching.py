"""How a shard is divided into batches, and what a checkpoint covers. Positions count from the shard's start."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

type Ranges = Collection[tuple[int, int]]
"""Ranges of positions, with exclusive ends."""


class PartIndex(int):
    """The index of a batch, for a part that is not the batch's last. A checkpoint with it ends at the part's end."""

    stop: int

    def __new__(cls, index: int, stop: int) -> PartIndex:
        """Creates a `PartIndex` from the batch's index and the part's exclusive end position."""
        made = super().__new__(cls, index)
        made.stop = stop
        return made

    def __reduce__(self) -> tuple[type[PartIndex], tuple[int, int]]:
        return PartIndex, (int(self), self.stop)


@dataclass(frozen=True)
class Span:
    """A batch, or a part of one."""

    index: int
    start: int
    stop: int
    last: bool
    """Whether this is the last part of its batch."""


class Batching:
    """The batches of a shard, of which ``done`` samples are done already, and how many of them the loop has reached."""

    def __init__(self, length: int, batch_size: int, done: int) -> None:
        self._length = length
        self._batch_size = batch_size
        self._done = done
        self._given = done

    def spans(
        self, largest: int, skip: Collection[int], left_out: Ranges = (), narrowed: Ranges = ()
    ) -> Iterator[Span]:
        """Yields the remaining work in spans of at most ``largest`` samples.

        ``skip`` has batches to leave out, and ``left_out`` samples. Those in ``narrowed`` come one at a time.
        """
        for index, first in enumerate(range(0, self._length, self._batch_size)):
            stop = min(self._length, first + self._batch_size)
            if stop <= self._done or index in skip:
                continue
            parts = [
                part
                for start, end in _without(left_out, max(first, self._done), stop)
                for part in _parts(start, end, largest, narrowed)
            ]
            for at, end in parts:
                last = end == parts[-1][1]
                self._given = stop if last else end
                yield Span(index if last else PartIndex(index, end), at, end, last)
        self._given = self._length

    def reach(self, index: int) -> int:
        """Samples that a checkpoint with this index covers: up to the end of the batch or part, if it was given out."""
        end = index.stop if isinstance(index, PartIndex) else (index + 1) * self._batch_size
        return max(0, min(end, self._given))

    @property
    def never_given(self) -> int:
        """Samples at the shard's end that were not given out yet."""
        return self._length - self._given

    def whole(self, samples: int) -> int:
        """The number of batches that end within this many samples."""
        return -(-samples // self._batch_size) if samples == self._length else samples // self._batch_size


def _parts(start: int, stop: int, largest: int, narrowed: Ranges) -> Iterator[tuple[int, int]]:
    """Divides a range into parts of at most ``largest`` samples, and of one sample within ``narrowed``."""
    while start < stop:
        limits = [max(first, start + 1) for first, end in narrowed if start < end]
        end = min(stop, start + largest, *limits)
        yield start, end
        start = end


def _without(left_out: Ranges, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """The parts of the range from ``start`` to ``stop`` (exclusive) that are not left out."""
    for first, end in sorted(left_out):
        if first >= stop:
            break
        if start < first:
            yield start, first
        start = max(start, end)
    if start < stop:
        yield start, stop
