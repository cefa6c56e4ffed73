"""``seamark.results``: the results that ``seamark.batches`` has collected, in the order of the samples.

For each shard only the results under the lease that completed it count.
"""

from __future__ import annotations

import os
import sys
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, ValuesView
from itertools import chain
from pathlib import Path
from typing import Any

from seamark._base.shortening import listed
from seamark._protocol.messages import Dataset
from seamark._shards.leases import Shards
from seamark._shards.result_files import (
    ACCEPTED,
    SUFFIX,
    Reader,
    Record,
    ResultLocation,
    ResultsError,
    description,
    records,
    write,
)

_finished: dict[Path, Dataset] = {}
"""The result directories whose loop has ended in this process, if it is not rank 0.

Only rank 0 writes the list of accepted leases, so other ranks ask the coordinator for it.
"""


class Results(Mapping[int, Any]):
    """A mapping from sample index to result, in sample order. Samples without a result are omitted.

    Attributes:
        skipped: the numbers of the missing samples: quarantined ones, and those of failed shards.
    """

    def __init__(self, spans: Iterable[tuple[int, int, ResultLocation]], size: int) -> None:
        self._starts = array("q")
        self._stops = array("q")
        self._places: list[ResultLocation] = []
        self.skipped: list[int] = []
        known = 0
        for start, stop, place in spans:
            self.skipped.extend(range(known, start))
            self._starts.append(start)
            self._stops.append(stop)
            self._places.append(place)
            known = stop
        self.skipped.extend(range(known, size))
        self._size = size
        self._reader = Reader()
        self._latest: tuple[int, Any] = (-1, None)
        """The span that was read last, and its results."""

    def __getitem__(self, sample: int) -> Any:
        span = bisect_right(self._starts, sample) - 1
        if span < 0 or sample >= self._stops[span]:
            raise KeyError(sample)
        if self._latest[0] != span:
            self._latest = (span, self._reader.read(self._places[span]))
        return self._latest[1][sample - self._starts[span]]

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(map(range, self._starts, self._stops))

    def __len__(self) -> int:
        return self._size - len(self.skipped)

    def values(self) -> ValuesView[Any]:
        """The results of all samples, in their order.

        Raises:
            ResultsError: a sample has no result, so the later results would be in the wrong places.
        """
        if self.skipped:
            raise ResultsError(
                f"{len(self.skipped)} of {self._size} samples have no result ({listed(self.skipped)}), so values() "
                "would not line up with the inputs: use items(), which has the index of each result, or "
                f"[results.get(i, placeholder) for i in range({self._size})]"
            )
        return super().values()

    def __repr__(self) -> str:
        return f"<Results of {len(self)} samples, {len(self.skipped)} left out>"


def results(out: str | os.PathLike[str]) -> Results:
    """The results that ``seamark.batches`` has collected in a directory. Call it after the loop, or after the run::

        for i, result in seamark.results("results").items():
            print(files[i], result)

    ``skipped`` lists the samples that have no result. If there are any, ``values()`` raises a ``ResultsError``.

    Args:
        out: the directory. Reading it needs no daemon.

    Raises:
        ResultsError: the loop has not ended, or files are missing or damaged.
    """
    directory = Path(out).absolute()
    spec = description(directory)
    if spec is None:
        raise ResultsError(
            f"{directory} has no results: give the directory that was passed to seamark.batches() as out="
        )
    if directory in _finished:
        with Shards(_finished[directory]) as shards:
            accepted = _accepted_leases(shards)
    else:
        accepted = _read_accepted(directory)
    return Results(merged(spec, accepted, records(directory), directory), spec.size)


def merged(
    spec: Dataset, accepted: Iterable[int], found: Iterable[tuple[Record, ResultLocation]], directory: Path
) -> Iterator[tuple[int, int, ResultLocation]]:
    """Which samples have results, and where: (first, last + 1, place), in the order of the samples.

    ``accepted`` has for each shard the lease that completed it, or 0. Raises a ResultsError if a part of such a shard
    has no record.
    """
    by_end: dict[tuple[int, int], tuple[Record, ResultLocation]] = {}
    resumed_from: dict[int, int] = {}
    for record, place in found:
        if record.end > record.begin:
            by_end[record.lease_id, record.end] = record, place
        if record.resumed_from not in (0, record.lease_id):
            resumed_from[record.lease_id] = record.resumed_from
    for shard, lease in enumerate(accepted):
        first = shard * spec.shard_size
        end = min(spec.shard_size, spec.size - first) if lease else 0
        parts: list[tuple[int, int, ResultLocation]] = []
        while end:
            if (lease, end) in by_end:
                record, place = by_end[lease, end]
                if record.start < record.stop:
                    parts.append((first + record.start, first + record.stop, place))
                end = record.begin
            elif lease in resumed_from:
                lease = resumed_from.pop(lease)
            else:
                raise ResultsError(
                    f"{directory} has no results of the {end} samples from {first} on, which were done under lease "
                    f"{lease}: if a rank wrote to another disk, or an earlier run to another directory, copy the "
                    f"*{SUFFIX} files from there"
                )
        yield from reversed(parts)


class EarlierRun:
    """The list of accepted leases that an earlier run left in a directory.

    Args:
        directory: the result directory, which is inspected before anything is leased.
    """

    def __init__(self, directory: Path) -> None:
        _finished.pop(directory, None)
        self._path = directory / ACCEPTED
        self._found = self._identity()

    def _identity(self) -> tuple[int, int] | None:
        try:
            found = self._path.stat()
        except FileNotFoundError:
            return None
        return found.st_ino, found.st_mtime_ns

    def withdraw(self) -> None:
        """Remove the list, because this run has shards to do and the list no longer holds. Keep a newer one."""
        if self._found is not None and self._identity() == self._found:
            self._path.unlink(missing_ok=True)
        self._found = None


def check_earlier_results(directory: Path, shards: Shards) -> None:
    """Raise a ResultsError, before the work, if the directory lacks the results of shards that this node has completed.

    Shards that other nodes have done may be on their own disks. ``shards`` has not leased any yet.
    """
    if _has_results(directory):
        return
    done = here = 0
    for entry in shards.results():
        done += 1
        here += entry.node == shards.node
    # Look again: another rank may have started meanwhile.
    if here and done < shards.spec.total and not _has_results(directory):
        raise ResultsError(
            f"{directory} has no results, and {done} of {shards.spec.total} shards are done: give the directory that "
            "has them, or start from the beginning (seamark run --no-resume)"
        )


def _has_results(directory: Path) -> bool:
    return any(name.endswith(SUFFIX) for name in os.listdir(directory))


def finish(directory: Path, shards: Shards) -> None:
    """End the loop over a data set: rank 0 writes the list of accepted leases."""
    if shards.rank:
        _finished[directory] = shards.spec
        return
    leases = _accepted_leases(shards)
    if sys.byteorder == "big":
        leases.byteswap()
    write(directory / ACCEPTED, leases.tobytes())


def _accepted_leases(shards: Shards) -> array[int]:
    leases = array("q", bytes(8 * shards.spec.total))
    for entry in shards.results():
        leases[entry.shard] = entry.lease_id
    return leases


def _read_accepted(directory: Path) -> array[int]:
    leases = array("q")
    try:
        leases.frombytes((directory / ACCEPTED).read_bytes())
    except FileNotFoundError:
        raise ResultsError(
            f"{directory} is not complete: the loop over seamark.batches() has not ended on rank 0"
        ) from None
    if sys.byteorder == "big":
        leases.byteswap()
    return leases
