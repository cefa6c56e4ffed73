"""``seamark.batches``: the batches of a data set, and how their results are saved.

A result counts once it is on disk and the coordinator has recorded its shard. This happens in one step for all that was
saved within 0.2 s: first the results are written, then one message completes all their shards, and its answer brings
the next ones. A killed process loses no more than that, and another process repeats that work.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from seamark._base.urls import refuse_url
from seamark._shards import opening
from seamark._shards.inputs import Inputs
from seamark._shards.leases import Shards
from seamark._shards.requests import ShardError
from seamark._shards.result_files import Record, ResultFile, claim
from seamark._shards.results import EarlierRun, check_earlier_results, finish
from seamark._shards.shard import Batch, Shard
from seamark._worker.stops import fence


class ResultBatch(Batch):
    """A batch whose results are collected. Call ``save`` or ``fail`` once for each.

    Attributes:
        indices: the sample indices.
        index: the batch's index in its shard.
    """

    def __init__(self, collector: Collector, batch: Batch, begin: int, end: int) -> None:
        super().__init__(batch.shard, batch.index, batch.start, batch.stop, batch.last)
        self._collector = collector
        self.begin = begin
        self.end = end
        self.settled = False
        """``save`` or ``fail`` was called."""

    def __len__(self) -> int:
        return self.stop - self.start

    def save(self, results: Any) -> None:
        """Save the results of this batch. Once they are on disk, no process repeats the batch.

        Args:
            results: one result for each sample, in the order of ``indices``: text, bytes, numbers, NumPy arrays, None,
                or lists and dicts of these (a tuple comes back as a list). An array needs one row for each sample.

        Raises:
            ValueError: the number of results is not the number of samples.
            TypeError: a result has a type that can't be saved.
            OSError: the results can't be written.
        """
        self._check_open()
        if isinstance(results, str | bytes | dict):
            raise TypeError(f"save() takes a list with a result for each sample, not a {type(results).__name__}")
        if not hasattr(results, "__array__"):
            results = list(results)
        if len(results) != len(self):
            raise ValueError(f"save() got {len(results)} results for a batch of {len(self)} samples")
        fence.check("these results are not saved")
        self._collector.save(self, results)

    def fail(self, error: BaseException | str, kind: str = "") -> None:
        """Report that the batch failed, as ``Shard.fail`` does. The loop continues with another shard."""
        self._check_open()
        self._collector.fail(self, error, kind)

    def _check_open(self) -> None:
        if self.settled:
            raise ShardError(f"{self.shard!r}, batch {self.index}: save() or fail() was called for it already")


class Collector:
    """Gives out batches, writes their results, and then reports their shards as done.

    Args:
        shards: the leased shards.
        file: this process's file of results.
        earlier: what an earlier run left in the directory.
        batch_size: samples in a batch.
    """

    def __init__(self, shards: Shards, file: ResultFile, earlier: EarlierRun, batch_size: int) -> None:
        self._shards = shards
        self._earlier = earlier
        self._file = file
        self._batch_size = batch_size
        self._given: ResultBatch | None = None
        """The latest batch."""
        self._saved: ResultBatch | None = None
        """The latest saved batch of a shard that is not complete."""
        shards.before_settling = file.sync

    def batches(self) -> Iterator[ResultBatch]:
        """The batches of this process, until every shard is done, failed or quarantined."""
        try:
            for shard in self._shards:
                self._earlier.withdraw()
                yield from self._of(shard)
        except GeneratorExit:
            # An exception that leaves the loop also closes this generator, and is reported after that.
            if self._given is not None and self._given.settled:
                self._shards.leave()
            raise
        finally:
            self._file.close()

    def _of(self, shard: Shard) -> Iterator[ResultBatch]:
        batches = list(shard.batches(self._batch_size))
        begin, length = shard.samples_done, shard.stop - shard.start
        if not batches:
            self._file.append(Record(shard.lease_id, shard.resumed_from, begin, length, length, length), [])
            shard.complete(wait=False)
        for part in batches:
            end = length if part is batches[-1] else shard.samples_up_to(part.index)
            batch = self._given = ResultBatch(self, part, begin, end)
            begin = end
            shard.begin(part)
            yield batch
            if not batch.settled:
                raise ShardError(f"{shard!r}, batch {part.index}: the loop called neither save() nor fail() for it")
            if shard.lost:
                return

    def save(self, batch: ResultBatch, results: Any) -> None:
        """Append the results to the file. The coordinator hears of several batches at once, later."""
        shard = batch.shard
        span = (batch.begin, batch.start - shard.start, batch.stop - shard.start, batch.end)
        self._file.append(Record(shard.lease_id, shard.resumed_from, *span), results)
        batch.settled = True
        if batch.end == shard.stop - shard.start:
            self._saved = None
            shard.complete(wait=False)
            return
        self._saved = batch
        # In a narrowed batch the next failure is near, and only a checkpoint shows that the shard makes progress.
        if self._shards.settling_is_due or (shard.lease.narrowed and len(batch) == 1):
            self._checkpoint()

    def fail(self, batch: ResultBatch, error: BaseException | str, kind: str) -> None:
        """Report the failure, after a checkpoint of what is done."""
        batch.settled = True
        self._checkpoint()
        batch.shard.fail(error, batch, kind)

    def _checkpoint(self) -> None:
        self._file.sync()
        self._shards.settle()
        batch, self._saved = self._saved, None
        if batch is not None:
            batch.shard.checkpoint(batch)


def batches(
    name: str,
    *,
    size: int,
    batch_size: int,
    out: str | os.PathLike[str],
    shard_size: int | None = None,
    inputs: Inputs = "",
) -> Iterator[ResultBatch]:
    """Iterate over this process's batches of a data set, and collect a result for each sample::

        for batch in seamark.batches("inputs", size=len(files), batch_size=32, out="results", inputs=files):
            batch.save([infer(files[i]) for i in batch.indices])

    Every batch is done exactly once, even if workers die. The loop ends when all batches of all ranks are done. Then
    ``seamark.results(out)`` has the results in the order of the samples. If a batch fails, call ``batch.fail(error)``.
    To leave the loop early, do it after a ``save``: then other workers get the rest at once.

    Args:
        name: the name of the data set, unique in the job. All ranks pass the same arguments.
        size: the number of samples.
        batch_size: samples in a batch. The last batch of a shard may have fewer, and so may any batch after running out
            of memory. A batch that keeps failing comes again one sample at a time, so that only bad samples are lost.
        out: a directory for this data set alone, on a file system that all ranks share. It is created if missing.
        shard_size: samples that are leased together; by default those of one batch.
        inputs: identifies the data, as for ``seamark.shards``.

    Raises:
        ShardError: the coordinator refuses, or there is none.
        ResultsError: ``out`` has other files or results of another data set, or lacks the results of the run that this
            one continues.
        MissingEnvironmentError: the script was not started with ``seamark run``.
        ValueError: a number is out of range, or an input is not a file.
    """
    if isinstance(batch_size, bool) or not isinstance(batch_size, int) or batch_size < 1:
        raise ValueError(f"batch_size must be a whole number of 1 or more, not {batch_size!r}")
    shards = opening.shards(name, size=size, shard_size=shard_size or batch_size, inputs=inputs)
    refuse_url(out)
    directory = Path(out).absolute()
    claim(directory, shards.spec)
    check_earlier_results(directory, shards)
    return _collected(shards, directory, batch_size)


def _collected(shards: Shards, directory: Path, batch_size: int) -> Iterator[ResultBatch]:
    yield from Collector(shards, ResultFile(directory), EarlierRun(directory), batch_size).batches()
    finish(directory, shards)
    shards.close()
