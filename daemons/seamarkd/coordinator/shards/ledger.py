"""The ledger of one data set: the state of each shard, and which worker has it.

    PENDING -> LEASED -> DONE | QUARANTINED | FAILED         LEASED -> PENDING: released, or failed and tried again

No shard is ever lost: the counts of all states add up to the number of shards. DONE, QUARANTINED and FAILED are final.
A lease belongs to one worker process. Lease ids rise and are never used again, and a result counts only under the valid
lease. A consumer that reads ahead holds several leases and works on the oldest. Pure: ``retry.py`` decides what a
failure means, and ``service.py`` which answers are sent.

A shard takes a byte for its state and a number for its lease. Only shards that did not succeed at once have an account,
because a data set may have millions of shards, and a coordinator many data sets.
"""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum

import msgspec
from msgspec import Struct

from seamark._protocol.messages import Dataset, DatasetStatus, LeftOut
from seamarkd.coordinator.shards.retry import Budgets

MAX_HELD = 512
"""Maximum number of leases per consumer.

A DataLoader worker prefetches many shards before they are trained on, and a loop over small shards leases many at once.
"""


class ShardState(IntEnum):
    """The state of a shard. The last three are final."""

    PENDING = 0
    LEASED = 1
    DONE = 2
    QUARANTINED = 3
    FAILED = 4


class Holder(Struct, frozen=True):
    """A consumer in a worker process."""

    consumer: str
    member: str
    node: str

    @property
    def incarnation(self) -> str:
        """The id of the process."""
        return self.consumer.partition("#")[0]


class Lease(Struct):
    """A consumer's currently valid right to work on a shard."""

    shard: int
    lease_id: int
    holder: Holder
    granted_at: float


class Account(Struct):
    """What is known about a shard that did not succeed at once."""

    attempts: int = 0
    progress: int = 0
    """Batches that are durably done. The next attempt begins after them."""
    samples: int = 0
    """Samples that are durably done, also within a batch; 0 if only batches are known."""
    checkpointed_under: int = 0
    """The id of the lease under which ``progress`` was reported."""
    failed_at: int = 0
    """``progress`` at the last failure, or less if there was progress since."""
    skip: list[int] = []
    """Quarantined batches."""
    left_out: list[LeftOut] = []
    """The samples of quarantined batches, as far as they are known."""
    member: str = ""
    """The member that had the shard last."""
    excluded: list[str] = []
    """Nodes that must not get the shard."""
    not_before: float = -1.0
    """When the shard may be leased again, in seconds of the coordinator's monotonic clock."""
    budgets: Budgets = Budgets()


class ShardRow(Struct, frozen=True):
    """A shard as the database has it."""

    shard: int
    state: int
    lease_id: int
    consumer: str
    member: str
    node: str
    digest: str
    account: bytes
    """``Account`` as JSON; empty if the shard has none."""


class Ledger:
    """All shards of a data set, which has this ``number`` in the database.

    ``sticky`` means that only the member that began a shard may continue it (elastic redistribution is off).
    """

    def __init__(self, number: int, spec: Dataset, *, sticky: bool = False) -> None:
        self.number = number
        self.spec = spec
        self._sticky = sticky
        self._states = bytearray(spec.total)
        self._lease_ids = array("q", bytes(8 * spec.total))
        self._counts = [spec.total, 0, 0, 0, 0]
        self._next_new = 0
        """The first shard that was never leased."""
        self._ready: dict[str, list[int]] = {"": []}
        """Heaps of shards that may be leased again, by the only member that may have them; empty for any member."""
        self._backing_off: list[tuple[float, int]] = []
        """A heap of shards with the time when each may be leased again."""
        self._accounts: dict[int, Account] = {}
        self._leases: dict[int, Lease] = {}
        self._held: dict[str, list[int]] = {}
        """By consumer: its shards, the oldest lease first."""
        self._changed: dict[int, tuple[Holder, str]] = {}
        """Shards that the database has yet to store: the present or last holder, and the digest of the result."""

    # --- state -----------------------------------------------------------------------------------------------

    def state(self, shard: int) -> ShardState:
        """The state of a shard."""
        return ShardState(self._states[shard])

    def count(self, state: ShardState) -> int:
        """How many shards are in this state."""
        return self._counts[state]

    @property
    def finished(self) -> bool:
        """Whether every shard is in a final state."""
        return self._counts[ShardState.PENDING] == 0 and self._counts[ShardState.LEASED] == 0

    @property
    def complete(self) -> bool:
        """Whether every shard is DONE."""
        return self._counts[ShardState.DONE] == self.spec.total

    def account(self, shard: int) -> Account:
        """What is known about a shard; an empty account if it has none."""
        return self._accounts.get(shard) or Account()

    def leases(self) -> Iterable[Lease]:
        """All valid leases."""
        return self._leases.values()

    def held_by(self, consumer: str) -> list[Lease]:
        """The leases of a consumer, the oldest first."""
        return [self._leases[shard] for shard in self._held.get(consumer, ())]

    def is_read_ahead(self, lease: Lease) -> bool:
        """Whether the holder of this lease still works on an older one."""
        return self._held[lease.holder.consumer][0] != lease.shard

    def valid_lease(self, incarnation: str, shard: int, lease_id: int) -> Lease | None:
        """The lease with this id, if it is valid and belongs to this process."""
        lease = self._leases.get(shard)
        if lease is None or lease.lease_id != lease_id or lease.holder.incarnation != incarnation:
            return None
        return lease

    def last_lease(self, shard: int) -> int:
        """The id of the shard's latest lease; 0 if it was never leased."""
        return self._lease_ids[shard] if 0 <= shard < self.spec.total else 0

    def skipped(self) -> Iterator[tuple[int, int]]:
        """Shard and number of each quarantined batch."""
        return ((shard, batch) for shard, account in sorted(self._accounts.items()) for batch in account.skip)

    def samples_left_out(self, shard: int, batch: int) -> list[tuple[int, int]]:
        """The positions of a quarantined batch's samples in the epoch's order, as far as they are known."""
        start, _ = self.spec.places(shard)
        return [(start + span.start, start + span.stop) for span in self.account(shard).left_out if span.batch == batch]

    def in_state(self, state: ShardState) -> list[int]:
        """The shards in this state. Meant for QUARANTINED and FAILED, which are few."""
        return [shard for shard, present in enumerate(self._states) if present == state]

    def status(self) -> DatasetStatus:
        """The progress of the data set."""
        return DatasetStatus(
            name=self.spec.name,
            total=self.spec.total,
            done=self._counts[ShardState.DONE],
            leased=self._counts[ShardState.LEASED],
            quarantined=self._counts[ShardState.QUARANTINED],
            failed=self._counts[ShardState.FAILED],
            skipped=sum(len(account.skip) for account in self._accounts.values()),
        )

    def nothing_left(self, shard: int, start: int, stop: int) -> bool:
        """Whether all samples of a shard are quarantined, together with those from ``start`` to ``stop``."""
        spans = [(start, stop), *((span.start, span.stop) for span in self.account(shard).left_out)]
        reached = 0
        for first, end in sorted(spans):
            if first > reached:
                return False
            reached = max(reached, end)
        first, end = self.spec.places(shard)
        return reached >= end - first

    # --- leases ----------------------------------------------------------------------------------------------

    def lease(
        self, now: float, holder: Holder, lease_id: int, nodes: Callable[[], frozenset[str]], after: int = 0
    ) -> Lease | None:
        """Leases a ready shard, or repeats a lease that the consumer holds but does not know yet.

        Args:
            now: seconds.
            holder: the consumer.
            lease_id: the id of a new lease.
            nodes: returns the nodes that have workers of the job. A shard that excludes all of them excludes none.
            after: the latest lease that the consumer knows.

        Returns:
            None if no shard is ready, or the consumer holds ``MAX_HELD`` leases.
        """
        held = self._held.get(holder.consumer, [])
        if held and self._lease_ids[held[-1]] > after:
            return next(lease for lease in self.held_by(holder.consumer) if lease.lease_id > after)
        if len(held) >= MAX_HELD:
            return None
        shard = self._take(now, holder, nodes)
        if shard is None:
            return None
        lease = self._leases[shard] = Lease(shard, lease_id, holder, now)
        self._held.setdefault(holder.consumer, []).append(shard)
        self._lease_ids[shard] = lease_id
        account = self._accounts.get(shard)
        if account is not None:
            account.attempts += 1
            account.member = holder.member
        self._set(lease, ShardState.LEASED)
        return lease

    def _take(self, now: float, holder: Holder, nodes: Callable[[], frozenset[str]]) -> int | None:
        self.end_backoffs(now)
        heaps = [heap for member in dict.fromkeys(("", holder.member)) if (heap := self._ready.get(member))]
        for heap in sorted(heaps, key=lambda heap: heap[0]):
            shard = self._first_allowed(heap, holder, nodes)
            if shard is not None:
                return shard
        if self._next_new == len(self._states):
            return None
        self._next_new += 1
        return self._next_new - 1

    def _first_allowed(self, heap: list[int], holder: Holder, nodes: Callable[[], frozenset[str]]) -> int | None:
        passed: list[int] = []
        found: int | None = None
        while heap and found is None:
            shard = heapq.heappop(heap)
            if self._may_have(shard, holder, nodes):
                found = shard
            else:
                passed.append(shard)
        for shard in passed:
            heapq.heappush(heap, shard)
        return found

    def _may_have(self, shard: int, holder: Holder, nodes: Callable[[], frozenset[str]]) -> bool:
        # The only member that may have a shard gets it on any node.
        excluded = () if self._owner(shard) else self.account(shard).excluded
        return holder.node not in excluded or nodes().issubset(excluded)

    def _owner(self, shard: int) -> str:
        """The only member that may have the shard; empty if any member may."""
        return self.account(shard).member if self._sticky else ""

    def end_backoffs(self, now: float) -> None:
        """Makes shards ready whose back-off is over."""
        while self._backing_off and self._backing_off[0][0] <= now:
            shard = heapq.heappop(self._backing_off)[1]
            heapq.heappush(self._ready.setdefault(self._owner(shard), []), shard)

    def due(self) -> float | None:
        """When the next back-off ends; None if there is none."""
        return self._backing_off[0][0] if self._backing_off else None

    # --- end of a lease --------------------------------------------------------------------------------------

    def complete_shard(self, lease: Lease, digest: str) -> None:
        """Ends the lease and marks its shard as DONE."""
        self._end(lease)
        self._set(lease, ShardState.DONE, digest)

    def progressed(self, lease: Lease, progress: int, samples: int = 0) -> bool:
        """Stores the number of durably done batches and samples. False if there is no new progress."""
        account = self._account(lease)
        if samples and account.samples:
            # The batch size may have changed, so batches can't be compared.
            further = samples > account.samples
        else:
            further = (progress, samples) > (account.progress, 0)
        if not further:
            return False
        account.progress, account.samples, account.checkpointed_under = progress, samples, lease.lease_id
        account.failed_at = min(account.failed_at, progress - 1)
        self._changed[lease.shard] = (lease.holder, "")
        return True

    def requeue(self, lease: Lease, at: float, update: Callable[[Account], None] | None = None) -> None:
        """Ends the lease and returns its shard to PENDING. It may be leased again from time ``at``."""
        account = self._account(lease)
        if update is not None:
            update(account)
        account.not_before = at
        self._end(lease)
        self._set(lease, ShardState.PENDING)
        heapq.heappush(self._backing_off, (at, lease.shard))

    def close(self, lease: Lease, state: ShardState, update: Callable[[Account], None]) -> None:
        """Ends the lease and puts its shard into the final state QUARANTINED or FAILED."""
        update(self._account(lease))
        self._end(lease)
        self._set(lease, state)

    def _account(self, lease: Lease) -> Account:
        account = self._accounts.get(lease.shard)
        if account is None:
            account = self._accounts[lease.shard] = Account(attempts=1, member=lease.holder.member)
        return account

    def _end(self, lease: Lease) -> None:
        del self._leases[lease.shard]
        held = self._held[lease.holder.consumer]
        held.remove(lease.shard)
        if not held:
            del self._held[lease.holder.consumer]

    def _set(self, lease: Lease, state: ShardState, digest: str = "") -> None:
        shard = lease.shard
        self._counts[self._states[shard]] -= 1
        self._counts[state] += 1
        self._states[shard] = state
        self._changed[shard] = (lease.holder, digest)

    # --- database --------------------------------------------------------------------------------------------

    def take_changed(self) -> list[ShardRow]:
        """The shards that have changed since the last call."""
        changed, self._changed = self._changed, {}
        return [self._row(shard, holder, digest) for shard, (holder, digest) in changed.items()]

    def _row(self, shard: int, holder: Holder, digest: str) -> ShardRow:
        account = self._accounts.get(shard)
        return ShardRow(
            shard=shard,
            state=self._states[shard],
            lease_id=self._lease_ids[shard],
            consumer=holder.consumer,
            member=holder.member,
            node=holder.node,
            digest=digest,
            account=b"" if account is None else msgspec.json.encode(account),
        )

    def restore(self, now: float, done: Iterable[tuple[int, int]], rows: Iterable[ShardRow], longest: float) -> None:
        """Restores the data set from the database.

        Args:
            now: seconds. Restored leases count from now.
            done: shard and lease id of each DONE shard without an account.
            rows: all other shards that were ever leased.
            longest: seconds of the longest back-off. Stored times may be far ahead, because a rebooted host's clock
                starts at zero.
        """
        for shard, lease_id in done:
            self._states[shard] = ShardState.DONE
            self._lease_ids[shard] = lease_id
            self._next_new = max(self._next_new, shard + 1)
        for row in rows:
            self._states[row.shard] = row.state
            self._lease_ids[row.shard] = row.lease_id
            self._next_new = max(self._next_new, row.shard + 1)
            if row.account:
                self._accounts[row.shard] = msgspec.json.decode(row.account, type=Account)
            if row.state == ShardState.LEASED:
                holder = Holder(row.consumer, row.member, row.node)
                self._leases[row.shard] = Lease(row.shard, row.lease_id, holder, now)
                self._held.setdefault(row.consumer, []).append(row.shard)
            elif row.state == ShardState.PENDING:
                self._backing_off.append((min(self.account(row.shard).not_before, now + longest), row.shard))
        heapq.heapify(self._backing_off)
        for held in self._held.values():
            held.sort(key=self._lease_ids.__getitem__)
        self._counts = [self._states.count(state) for state in ShardState]
