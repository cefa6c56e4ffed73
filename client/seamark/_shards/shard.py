"""One leased shard, its batches, and what a worker reports about them."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol, Self

from seamark._base.passwords import without_passwords
from seamark._base.shortening import shortened_front
from seamark._failures.exceptions import kind_of
from seamark._protocol.codec import UnsendableError
from seamark._protocol.messages import CheckpointShard, Dataset, FailShard, Message, ReleaseShard, ShardLease
from seamark._shards.batching import Batching
from seamark._shards.current_batch import set_in_hand
from seamark._worker.activity.progress import InHand
from seamark._worker.stops import fence

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

TEXT_LIMIT = 16_000
"""Characters of an error's text in a message."""


class Leases(Protocol):
    """The leases of this process, which send a shard's reports."""

    def report(self, shard: Shard, message: type[Message], /, **fields: Any) -> bool: ...

    def complete(self, shard: Shard, digest: str) -> bool: ...

    def complete_later(self, shard: Shard, digest: str) -> None: ...


class Batch:
    """A batch of a shard. If the batch size was reduced, several batches have the same ``index``.

    Attributes:
        index: the batch's number in the shard, for ``checkpoint`` and ``fail``. The index of a part remembers where the
            part ends, so a checkpoint with it covers the samples up to there.
        start, stop: positions in the order of the data set.
        last: whether this is the last part with this index.
    """

    def __init__(self, shard: Shard, index: int, start: int, stop: int, last: bool) -> None:
        self.shard = shard
        self.index = index
        self.start = start
        self.stop = stop
        self.last = last

    @property
    def indices(self) -> NDArray[np.int64]:
        """The indices of the batch's samples, of shape (stop - start,)."""
        return self.shard.samples(self.start, self.stop)


class Shard:
    """A shard that is leased to this process.

    Attributes:
        index: the shard's number in its epoch.
        epoch: the pass over the data, from 0.
        start, stop: positions in the order of the epoch.
        lease_id: unique, also across runs. Use it in the names of output files, so that two processes that work on the
            same shard never write to the same file.
        resumed_from: the lease that made the last checkpoint, and so the output to continue; 0 without a checkpoint.
        attempt: 1 for the first attempt.
        progress: complete batches that are checkpointed, also by earlier leases.
        samples_done: samples that are checkpointed. It may end within a batch, and is 0 before ``batches`` is called.
        skip: the numbers of the batches that have quarantined samples.
        batch_size_scale: 1.0, or less after running out of memory.
    """

    def __init__(self, owner: Leases, spec: Dataset, lease: ShardLease) -> None:
        self._owner = owner
        self._spec = spec
        self.lease = lease
        self.epoch, self.index = divmod(lease.shard, spec.per_epoch)
        self.start = self.index * spec.shard_size
        self.stop = min(spec.size, self.start + spec.shard_size)
        self.lease_id = lease.lease_id
        self.resumed_from = lease.resumed_from
        self.attempt = lease.attempt
        self.progress = lease.progress
        self.samples_done = lease.samples
        self.skip = frozenset(lease.skip)
        self.batch_size_scale = lease.batch_size_scale
        self.current: int | None = None
        """The number of the batch that the script works on. A failure is reported for this batch."""
        self._span_of_current = (0, 0)
        self.open = True
        """The script has not called ``complete``, ``fail`` or ``release`` yet."""
        self.lost = False
        """The lease has ended, so more work on the shard is useless."""
        self.nothing_left = False
        """``batches`` found no batch to do."""
        self._batching: Batching | None = None

    def __repr__(self) -> str:
        return f"<Shard {self._spec.name} {self.epoch}:{self.index} samples {self.start}..{self.stop}>"

    @property
    def number(self) -> int:
        """The shard's number across all epochs."""
        return self.lease.shard

    @property
    def indices(self) -> NDArray[np.int64]:
        """The indices of all samples of the shard, of shape (stop - start,); shuffled if the data set is."""
        return self.samples(self.start, self.stop)

    def samples(self, start: int, stop: int) -> NDArray[np.int64]:
        """The indices of the samples at these positions in the order of the epoch."""
        import numpy as np

        if self._spec.shuffle_seed < 0:
            return np.arange(start, stop, dtype=np.int64)
        from seamark._shards.shuffle import shuffled

        return shuffled(start, stop, self._spec.size, self._spec.shuffle_seed, self.epoch)

    def batches(self, batch_size: int) -> Iterator[Batch]:
        """Yields the remaining batches: all after the last checkpoint, without quarantined samples.

        After running out of memory a batch comes in several parts, of ``batch_size`` times ``batch_size_scale``
        samples. A batch that keeps failing comes one sample at a time. The iterator ends early if the lease ends
        (``checkpoint`` returned False).

        Args:
            batch_size: samples in a batch.
        """
        if batch_size < 1:
            raise ValueError(f"batch_size must be 1 or more, not {batch_size}")
        largest = max(1, int(batch_size * self.batch_size_scale))
        length = self.stop - self.start
        self.samples_done = self.samples_done or min(length, self.progress * batch_size)
        self.nothing_left = True
        self._batching = Batching(length, batch_size, self.samples_done)
        left_out = self.lease.left_out
        skipped = self.skip - {gap.batch for gap in left_out}
        gaps = [(gap.start, gap.stop) for gap in left_out]
        narrowed = [(batch.start, batch.stop) for batch in self.lease.narrowed]
        for span in self._batching.spans(largest, skipped, gaps, narrowed):
            if self.lost:
                break
            self.nothing_left = False
            batch = Batch(self, span.index, self.start + span.start, self.start + span.stop, span.last)
            self.begin(batch)
            yield batch
        self.current = None
        set_in_hand(InHand(self.lease_id))

    def begin(self, batch: Batch) -> None:
        """Note that the script now works on this batch, so that a failure is reported for it."""
        self.current, self._span_of_current = int(batch.index), self.span_of(batch)
        set_in_hand(InHand(self.lease_id, self.current, *self._span_of_current))

    def span_of(self, batch: int | Batch | None) -> tuple[int, int]:
        """The first position of a batch in the shard and the one after its last; (0, 0) if they are unknown."""
        if isinstance(batch, Batch):
            return batch.start - self.start, batch.stop - self.start
        return self._span_of_current if batch is not None and batch == self.current else (0, 0)

    @property
    def never_given(self) -> int:
        """Samples at the shard's end that ``batches`` has not reached; 0 before ``batches`` is called."""
        return 0 if self._batching is None else self._batching.never_given

    def samples_up_to(self, index: int) -> int:
        """Returns how many samples are done once batch ``index`` is done, or 0 before ``batches`` is called."""
        return 0 if self._batching is None else self._batching.reach(index)

    def checkpoint(self, batch: int | Batch) -> bool:
        """Record that all batches up to and including this one are done. Save their output before you call this.

        Args:
            batch: the batch, or its ``index``.

        Returns:
            False if the lease has ended.
        """
        fence.check(f"{self!r} gets no checkpoint")
        index = batch.index if isinstance(batch, Batch) else batch
        progress, samples = index + 1, self.samples_up_to(index)
        if self._batching is not None:
            progress = self._batching.whole(samples)
        self.progress = max(self.progress, progress)
        self.samples_done = max(self.samples_done, samples)
        return self._owner.report(self, CheckpointShard, progress=progress, samples=samples)

    def complete(self, result_digest: str = "", *, wait: bool = True) -> bool:
        """Record that the shard is done. With ``wait`` this is on the coordinator's disk when the call returns.

        Args:
            result_digest: a digest of the result, up to 200 characters; ``results()`` and ``seamark manifest`` show it.
            wait: use False for many small shards. Then the loop records several at once, within 0.2 s of work, and the
                rest before it ends or ``close()`` returns. If the process is killed before that, another one repeats
                these shards.

        Returns:
            False if the lease has ended: do not use this process's result. Always True without ``wait``.

        Raises:
            ValueError: ``result_digest`` is too long. The shard stays open.
        """
        fence.check(f"{self!r} is not completed")
        with self._closing():
            if wait:
                return self._owner.complete(self, result_digest)
            self._owner.complete_later(self, result_digest)
            return True

    def fail(self, error: BaseException | str, batch: int | Batch | None = None, kind: str = "") -> bool:
        """Report that the shard failed. The coordinator decides whether, when and where it is tried again.

        Args:
            error: the exception, or a description of the failure.
            batch: the batch that failed; by default the latest one from ``batches``.
            kind: the kind of failure (docs/data/shards.md), to override the kind inferred from ``error``.

        Returns:
            False if the lease has ended.

        Raises:
            ValueError: ``kind`` has more than 200 characters, or ``batch`` is not a possible number.
        """
        batch = self.current if batch is None else batch
        start, stop = self.span_of(batch)
        text = text_of(error)
        kind = kind or kind_or_none(error)
        with self._closing():
            return self._owner.report(self, FailShard, batch=batch, kind=kind, text=text, start=start, stop=stop)

    def release(self) -> bool:
        """Returns the shard to the coordinator without reporting a failure."""
        self.open = False
        return self._owner.report(self, ReleaseShard)

    @contextmanager
    def _closing(self) -> Iterator[None]:
        """Close the shard, but leave it open if the message in the block can't be sent."""
        self.open = False
        set_in_hand(None)
        try:
            yield
        except UnsendableError:
            self.open = True
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception) and self.open:
            self.fail(error)


def kind_or_none(error: BaseException | str) -> str:
    """Returns the failure kind of an exception, or an empty string if it can't be classified."""
    return kind_of(error) if isinstance(error, BaseException) else ""


def text_of(error: BaseException | str) -> str:
    """Formats an exception's traceback for a message, truncated and with passwords removed."""
    text = error if isinstance(error, str) else "".join(traceback.format_exception(error))
    return shortened_front(without_passwords(text), TEXT_LIMIT)
