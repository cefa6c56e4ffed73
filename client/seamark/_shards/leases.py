"""The leases of one consumer in this process: it iterates over shards and reports about them."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Literal, Self

from msgspec.structs import replace

from seamark._base.environment import WorkerEnvironment
from seamark._base.exceptions import system_exit
from seamark._protocol.codec import UnsendableError
from seamark._protocol.messages import (
    CompletedShard,
    CompleteShard,
    Dataset,
    FailShard,
    LeaseShard,
    Message,
    OpenShards,
    ReleaseShard,
    ShardAnswer,
    ShardEntry,
)
from seamark._shards import current_batch
from seamark._shards.inputs import Inputs, digest_of
from seamark._shards.requests import Line, ShardError
from seamark._shards.shard import Batch, Shard
from seamark._worker.activity.progress import InHand
from seamark._worker.connection.notices import tell_user

log = logging.getLogger("seamark")

SETTLE_INTERVAL = 0.2
"""The interval in seconds at which ``complete(wait=False)`` calls are recorded together.

This bounds the work lost when a process is killed.
"""
MAX_LEASES = 512
"""The maximum number of shards leased with one request."""
LEAVE_TIMEOUT = 1.0
"""Seconds that ``Shards.leave`` waits for an answer."""
DIGEST_LIMIT = 200
"""The maximum length of a result digest, in characters."""
PREEMPTED_EXIT_CODE = 143


class HostLeaves(SystemExit, Exception):
    """Raised when this host is being drained and gets no more shards. The process exits with code 143.

    It is an ``Exception`` too, because a DataLoader passes nothing else from its workers to the trainer.
    """

    def __init__(self, why: str = "") -> None:
        super().__init__(why)
        self.code = PREEMPTED_EXIT_CODE
        self.why = why


class Shards:
    """The shards of a data set that this process gets, as an iterator; made by ``seamark.shards``."""

    def __init__(
        self, spec: Dataset, consumer: str = "0", afresh: Literal["", "consumer", "process"] = "", inputs: Inputs = ""
    ) -> None:
        worker = WorkerEnvironment.read()
        if worker.alone:
            raise ShardError("shards need a coordinator, and this worker has none: start the script with `seamark run`")
        self.spec = spec
        digest = digest_of(inputs)
        self.rank, self.node = worker.rank, worker.node
        self._line = Line(worker, f"{worker.incarnation}#{spec.name}/{consumer}", spec.name)
        self._leased: deque[Shard] = deque()
        """Leased shards that the loop has not reached."""
        self._done: list[tuple[Shard, str]] = []
        """Completed shards that the coordinator does not know of yet, with the digests of their results."""
        self._most = 1
        self._leased_at = self._settled_at = time.monotonic()
        self.before_settling: Callable[[], None] = lambda: None
        """Writes the results of the completed shards to disk."""
        self.finished = False
        """Every shard of the data set is done, failed or quarantined."""
        self._latest = 0
        current_batch.share_with_agent(worker)
        self.current: Shard | None = None
        """The shard that the loop reached last."""
        # A loop that was left early, or a trainer, never learns that its data set has finished.
        for earlier in open_shards():
            earlier._line.disconnect()
        if digest:
            self._line.learn_release()
        self._line.ask(OpenShards, spec=spec, afresh=afresh, inputs=digest)
        _open.append(self)

    def __iter__(self) -> Iterator[Shard]:
        return self

    def __next__(self) -> Shard:
        if not self._leased:
            self._leased.extend(self._next_shards())
        if not self._leased:
            self._line.disconnect()
            raise StopIteration
        before, self.current = self.current, self._leased.popleft()
        current_batch.set_in_hand(InHand(self.current.lease_id))
        if self.current.attempt > 1:
            # This shard may crash the process. Then it must be the oldest one that the process holds.
            self.settle()
        if before is not None and before.open and before.lease_id == self.current.lease_id:
            if before.nothing_left:
                raise ShardError(f"all of {before!r} is done: call complete() after the loop over its batches")
            log.warning(
                "%r is yielded again, because the loop called none of complete(), fail() and release() for it", before
            )
        return self.current

    def _next_shards(self) -> list[Shard]:
        self._most = most_at_once(self._most, time.monotonic() - self._leased_at) if self._done else 1
        try:
            return self.settle(self._most) or self._wait_for_shards()
        finally:
            self._leased_at = time.monotonic()

    def _wait_for_shards(self) -> list[Shard]:
        if self.finished:
            return []
        answer = self._line.ask(LeaseShard, most=self._most)
        if answer.kind == "drain":
            log.warning("this process gets no more shards: %s", answer.reason)
            raise system_exit(PREEMPTED_EXIT_CODE)
        self.finished = answer.lease is None
        return self._shards(answer)

    def ahead(self, patience: float) -> Shard | None:
        """Lease one more shard than this consumer holds. Raises a HostLeaves if this host is drained.

        Returns None if there is none within ``patience`` seconds. Then call it again, unless ``finished`` is set.
        """
        answer = self._line.lease(self._latest, patience)
        if answer is None:
            return None
        if answer.kind == "drain":
            raise HostLeaves(answer.reason)
        if answer.lease is None:
            self.finished = True
            return None
        self._latest = answer.lease.lease_id
        return Shard(self, self.spec, answer.lease)

    def complete(self, shard: Shard, digest: str) -> bool:
        """Implements ``Shard.complete``. The coordinator's reply may include the next shard."""
        if shard.never_given and not shard.lost:
            log.warning(
                "%r is completed without its last %d samples, which no loop over its batches reached: "
                "release() would give them to another process",
                shard,
                shard.never_given,
            )
            tell_user(
                f"data set {self.spec.name}: samples are left out, because complete() was called for a shard before "
                "the loop over its batches had ended. The logs of the ranks name these shards"
            )
        self.settle()
        answer = self._line.ask(
            CompleteShard,
            shard=shard.number,
            lease_id=shard.lease_id,
            digest=digest,
            more=shard is self.current and not self._leased,
        )
        self._leased.extend(self._shards(answer))
        self.finished = self.finished or answer.kind == "done"
        return self._accepted(shard, answer)

    def complete_later(self, shard: Shard, digest: str) -> None:
        """Implements ``Shard.complete(wait=False)`` by queuing the shard to be recorded with others."""
        if len(digest) > DIGEST_LIMIT:
            raise UnsendableError(f"digest may have {DIGEST_LIMIT} characters at most, and has more (CompleteShard)")
        self._done.append((shard, digest))
        if shard.attempt > 1 or self.settling_is_due:
            self.settle()

    @property
    def settling_is_due(self) -> bool:
        """Whether completed shards have waited long enough to be recorded."""
        return time.monotonic() - self._settled_at >= SETTLE_INTERVAL

    def settle(self, most: int = 0) -> list[Shard]:
        """Record all completed shards with one message and one transaction of the coordinator.

        Returns the next shards, up to ``most``, if some were completed and others are ready.
        """
        leased: list[Shard] = []
        if self._done:
            self.before_settling()
        while self._done:
            (first, digest), *others = self._done
            answer = self._line.ask(
                CompleteShard,
                shard=first.number,
                lease_id=first.lease_id,
                digest=digest,
                more=most > 0,
                most=max(1, most),
                others=[CompletedShard(shard.number, shard.lease_id, text) for shard, text in others],
            )
            completed = self._done[: 1 + len(others)]
            del self._done[: len(completed)]
            for shard, _ in completed:
                self._accepted(shard, replace(answer, kind="stale") if shard.lease_id in answer.ended else answer)
            self.finished = self.finished or answer.kind == "done"
            leased = self._shards(answer)
        self._settled_at = time.monotonic()
        return leased

    def _shards(self, answer: ShardAnswer) -> list[Shard]:
        leases = [] if answer.lease is None else [answer.lease, *answer.further]
        return [Shard(self, self.spec, lease) for lease in leases]

    def report(self, shard: Shard, message: type[Message], /, **fields: Any) -> bool:
        """Send a message about a shard; False if its lease has ended."""
        if "batch" in fields:
            fields["batch"] = _batch_number(fields["batch"])
        answer = self._line.ask(message, shard=shard.number, lease_id=shard.lease_id, **fields)
        accepted = self._accepted(shard, answer)
        shard.lost = shard.lost or message in (FailShard, ReleaseShard)
        return accepted

    @staticmethod
    def _accepted(shard: Shard, answer: ShardAnswer) -> bool:
        if answer.kind == "stale":
            # This process may have ended the lease itself, when another batch of the shard could not be loaded.
            log.warning("%r: this report came too late and does not count: %s", shard, answer.reason)
        elif answer.reason:
            log.warning("%r: %s", shard, answer.reason)
        shard.lost = shard.lost or answer.kind == "stale"
        return answer.kind != "stale"

    def results(self) -> Iterator[ShardEntry]:
        """The shards that are DONE, each with its number, the lease that completed it, and the digest of its result."""
        first = 0
        while first >= 0:
            page = self._line.page(first)
            yield from (entry for entry in page.entries if entry.state == "DONE")
            first = page.following
        if self.finished:
            self._line.disconnect()

    @property
    def in_hand(self) -> Shard | None:
        """The shard that this process works on."""
        return self.current if self.current is not None and self.current.open else None

    def tell(self, kind: str, batch: int | Batch | None, text: str) -> None:
        """Report a failure of this process, with the shard and the batch that it works on."""
        shard = self.in_hand
        if shard is not None:
            batch = shard.current if batch is None else batch
            hand = InHand(shard.lease_id, _batch_number(batch), *shard.span_of(batch))
        else:
            crashed = current_batch.loaders.crashed() if current_batch.loaders is not None and batch is None else None
            hand = crashed or InHand(0, _batch_number(batch))
        self._line.tell_failure(kind, hand.batch, text, hand.lease_id, hand.start, hand.stop)

    def give_all_back(self) -> None:
        """Give back every shard of the data set that any consumer in this process has leased."""
        self._line.ask(OpenShards, spec=self.spec, afresh="process")

    def leave(self) -> None:
        """Give back this consumer's shards, waiting ``LEAVE_TIMEOUT`` at most, and close the connection."""
        if self in _open:
            with suppress(ShardError):
                self._line.ask_within(LEAVE_TIMEOUT, OpenShards, spec=self.spec, afresh="consumer")
            self.abandon()

    def abandon(self, linger_ms: int = 0) -> None:
        """Close the connection. The process keeps the lease, and its next consumer of the data set gets it again."""
        if self in _open:
            _open.remove(self)
            self._line.close(linger_ms)

    def close(self) -> None:
        """Give back the leased shards that are not done, and close the connection. A second call does nothing."""
        if self not in _open:
            return
        self.settle()
        if self.current is not None and self.current.open:
            self.current.release()
        for shard in self._leased:
            shard.release()
        self.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.close()


_open: list[Shards] = []


def open_shards() -> list[Shards]:
    """The consumers in this process that were not closed."""
    return _open.copy()


def abandon(name: str) -> bool:
    """Closes this process's consumers of a data set after a restart. Returns False if none was open."""
    before = [shards for shards in _open if shards.spec.name == name]
    for shards in before:
        shards.abandon()
    return bool(before)


def most_at_once(before: int, elapsed: float) -> int:
    """How many shards to lease: as many as take ``SETTLE_INTERVAL``, so that few wait behind a slow one.

    ``before`` shards took ``elapsed`` seconds last time.
    """
    if elapsed < SETTLE_INTERVAL / 2:
        return min(MAX_LEASES, 2 * before)
    return max(1, min(before, int(before * SETTLE_INTERVAL / elapsed)))


def _batch_number(batch: int | Batch | None) -> int:
    """Returns a batch's index for use in a message, or -1 for None."""
    return -1 if batch is None else int(batch.index if isinstance(batch, Batch) else batch)
