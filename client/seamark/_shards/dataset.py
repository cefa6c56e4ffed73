"""Loads shards through a DataLoader, whose workers prefetch. A batch is done only once the trainer has used it.

    dataset = seamark.ShardDataset("corpus", size=1_000_000, shard_size=1_000, batch_size=32, load=read)
    for batch in DataLoader(dataset, batch_size=None, num_workers=4):
        if batch:
            train_on(batch.data)
            batch.done()

Each worker of the DataLoader leases its own shards, as many ahead as the DataLoader prefetches. A batch counts when the
trainer, in the main process, calls ``done()``: this makes a checkpoint of the shard, and the last batch completes it.
The rank's process owns the leases, so its workers can take them and the trainer can end them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import DupFd
from typing import TYPE_CHECKING, Any, Self

from torch.utils.data import IterableDataset, get_worker_info

from seamark._failures.exceptions import export_mappings, import_mappings
from seamark._protocol.messages import CheckpointShard, CompleteShard, Dataset, ShardLease
from seamark._shards import current_batch, failure_reports, leases, opening
from seamark._shards.inputs import Inputs
from seamark._shards.leases import Shards
from seamark._shards.requests import ShardError
from seamark._shards.shard import Batch, Shard
from seamark._worker.activity.progress import InHand

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

log = logging.getLogger("seamark")

PATIENCE = 0.1
"""Seconds that a DataLoader's worker waits for a shard before it returns an empty batch. The DataLoader takes batches
from its workers round-robin. A worker that waited longer could hold back the very batches that would free a shard.
"""

_trainers: dict[str, Shards] = {}
"""The main process's connection for each data set, over which ``ShardBatch.done`` reports."""


@dataclass(eq=False)
class ShardBatch:
    """A batch of one shard. If no shard is ready, the batch is empty and false: test it with ``if batch:``.

    Attributes:
        dataset: the description of the data set.
        data: what ``load`` returned, or the sample indices without ``load``; None in an empty batch.
        indices: the sample indices.
        index: the batch's number in its shard. If the batch size was halved, several parts have the same number.
        lease: the lease under which the batch was read.
        ends_batch: whether this is the last part with this ``index``.
        ends_shard: whether this is the last batch of the shard.
    """

    dataset: Dataset
    data: Any = None
    indices: NDArray[np.int64] | None = None
    index: int = -1
    lease: ShardLease | None = None
    ends_batch: bool = False
    ends_shard: bool = False
    settled: bool = False
    """Whether ``done`` or ``fail`` was called on this batch."""
    samples_done: int = 0
    """Samples of the shard that are done once this batch is."""

    def __bool__(self) -> bool:
        return self.lease is not None

    def __len__(self) -> int:
        return 0 if self.indices is None else len(self.indices)

    def done(self, result_digest: str = "") -> bool:
        """Record that this batch and the earlier ones of its shard are done. Call it after the optimizer's step.

        The record is on the coordinator's disk when this returns. Call it in the process that made the
        ``ShardDataset``.

        Args:
            result_digest: with the last batch of a shard, a digest of the shard's result, up to 200 characters.

        Returns:
            False if the lease has ended: another process trains on this batch again.

        Raises:
            ShardError: no ``ShardDataset`` of this name is open in this process.
        """
        if self.lease is None:
            return True
        trainer, shard = self._settle(self.lease)
        if self.ends_shard:
            return trainer.report(shard, CompleteShard, digest=result_digest)
        batches = self.index + 1 if self.ends_batch else self.index
        return trainer.report(shard, CheckpointShard, progress=batches, samples=self.samples_done)

    def fail(self, error: BaseException | str, kind: str = "") -> bool:
        """Reports that the batch failed, as ``Shard.fail`` does.

        Other prefetched batches of the shard no longer count.

        Returns:
            False if the lease has ended.
        """
        if self.lease is None:
            return True
        _, shard = self._settle(self.lease)
        return shard.fail(error, self._as_batch(shard), kind)

    def _settle(self, lease: ShardLease) -> tuple[Shards, Shard]:
        trainer, shard = self._trainer(lease)
        trainer.current, self.settled = None, True
        current_batch.set_in_hand(None)
        return trainer, shard

    def __enter__(self) -> Self:
        """Report an exception that leaves the block as this batch's failure; the end of the block calls ``done``."""
        if self.lease is not None:
            trainer, shard = self._trainer(self.lease)
            shard.begin(self._as_batch(shard))
            trainer.current = shard
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None and not self.settled:
            self.done()

    def _as_batch(self, shard: Shard) -> Batch:
        stop = shard.start + self.samples_done
        return Batch(shard, self.index, stop - len(self), stop, self.ends_batch)

    def _trainer(self, lease: ShardLease) -> tuple[Shards, Shard]:
        trainer = _trainers.get(self.dataset.name)
        if trainer is None:
            raise ShardError(
                f"no ShardDataset {self.dataset.name} is open in this process: call done() in the process that made "
                "it, and before it is closed"
            )
        return trainer, Shard(trainer, self.dataset, lease)


def _set_loading(loader: int, what: InHand | None) -> None:
    if current_batch.loaders is not None:
        current_batch.loaders.set(loader, what)


class ShardDataset(IterableDataset[ShardBatch]):  # type: ignore[misc]
    """A sharded, fault-tolerant dataset for ``DataLoader(dataset, batch_size=None, num_workers=N)``::

        dataset = seamark.ShardDataset("corpus", size=1_000_000, shard_size=1_000, batch_size=32, load=read)
        for batch in DataLoader(dataset, batch_size=None, num_workers=4):
            if batch:
                train_on(batch.data)
                batch.done()

    Create the dataset on every rank, in the main process. If you create it again, for example after a restart in
    process, it releases the shards that were read but not trained on. One pass of the DataLoader covers all epochs
    and ends when every shard is done, failed or quarantined. Until then a worker without a shard returns empty batches.
    A worker reads at most 512 shards ahead.

    If ``load`` raises an exception, the shard fails at this batch: the coordinator decides what happens to it
    (docs/data/shards.md), and the worker continues with another shard. If this host is preempted or drained, the
    DataLoader raises ``HostLeaves``, a ``SystemExit`` with code 143.

    Args:
        name, size, shard_size, shuffle_seed, epochs, inputs: as for ``seamark.shards``.
        batch_size: samples in a batch.
        load: returns the data of a batch, given its sample indices; it runs in the DataLoader's workers.

    Raises:
        ShardError: the coordinator refuses, or there is none.
        MissingEnvironmentError: the script was not started with ``seamark run``.
        ValueError: a number is out of range.
    """

    def __init__(
        self,
        name: str,
        *,
        size: int,
        shard_size: int,
        batch_size: int,
        load: Callable[[NDArray[np.int64]], Any] | None = None,
        shuffle_seed: int | None = None,
        epochs: int = 1,
        inputs: Inputs = "",
    ) -> None:
        if isinstance(batch_size, bool) or not isinstance(batch_size, int) or batch_size < 1:
            raise ValueError(f"batch_size must be a whole number of 1 or more, not {batch_size!r}")
        self.spec = opening.described(name, size=size, shard_size=shard_size, shuffle_seed=shuffle_seed, epochs=epochs)
        self.batch_size = batch_size
        self.load = load
        again = leases.abandon(name) or name in _trainers
        failure_reports.watch_exceptions()
        current_batch.loaders = current_batch.LoaderMemory()
        _trainers[name] = Shards(self.spec, "trainer", "process" if again else "", inputs)

    def __getstate__(self) -> dict[str, Any]:
        """Adds the failure mappings and shared memory when the dataset is pickled for a DataLoader worker.

        Forked workers inherit both, but fork is no longer the default start method since Python 3.14.
        """
        if get_spawning_popen() is None or current_batch.loaders is None:
            return self.__dict__
        return self.__dict__ | {"_inherited": (export_mappings(), DupFd(current_batch.loaders.fd))}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if inherited := self.__dict__.pop("_inherited", None):
            mappings, memory = inherited
            import_mappings(mappings)
            current_batch.loaders = current_batch.LoaderMemory(memory.detach())

    def __iter__(self) -> Iterator[ShardBatch]:
        worker = get_worker_info()
        number = worker.id if worker else 0
        shards = Shards(self.spec, f"worker-{number}", "consumer")
        try:
            while not shards.finished:
                shard = shards.ahead(PATIENCE)
                if shard is not None:
                    yield from self._read(shards, number, shard)
                elif not shards.finished:
                    yield ShardBatch(self.spec)
        finally:
            shards.abandon()

    def _read(self, shards: Shards, number: int, shard: Shard) -> Iterator[ShardBatch]:
        batches = list(shard.batches(self.batch_size))
        if not batches:
            # The remaining batches are quarantined: there is nothing to train on.
            shards.report(shard, CompleteShard)
        for batch in batches:
            indices = batch.indices
            _set_loading(number, InHand(shard.lease_id, int(batch.index), *shard.span_of(batch)))
            try:
                data = indices if self.load is None else self.load(indices)
            except Exception as error:
                log.warning("%r, batch %d: %s: %s", shard, batch.index, type(error).__name__, error)
                shard.fail(error, batch)
                return
            finally:
                _set_loading(number, None)
            yield ShardBatch(
                dataset=self.spec,
                data=data,
                indices=indices,
                index=int(batch.index),
                lease=shard.lease,
                ends_batch=batch.last,
                ends_shard=batch is batches[-1],
                samples_done=batch.stop - shard.start,
            )

    def close(self) -> None:
        """Releases the shards that were read but not trained on, and closes the connection.

        Repeated calls do nothing.
        """
        trainer = _trainers.pop(self.spec.name, None)
        if trainer is not None:
            trainer.give_all_back()
            trainer.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.close()
