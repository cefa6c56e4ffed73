"""The `Storage` backend for snapshots in host memory.

A write has four phases, so that the engine can run the later ones in a thread: `begin_copy`, `publish`, a `vote` of all
ranks, and `follow`, which acts on the summed votes.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from seamark._state.checksums import content_of
from seamark._state.schema import PackedState, Shard
from seamark._storage.host_plan import FULL, Room
from seamark._storage.interface import Found, ParcelSender, Storage, Template
from seamark._storage.memory.budget import NEGLIGIBLE, NO_MEMORY, MemoryBudget
from seamark._storage.memory.copying import Copy, CopyResult
from seamark._storage.memory.description import Description
from seamark._storage.memory.index import OnHost, SnapshotIndex, SnapshotView
from seamark._storage.memory.mirror import Mirror, exchange_bytes
from seamark._storage.memory.packing import Arrangement, Packed
from seamark._storage.memory.retention import Kept, Version, Vote
from seamark._storage.memory.sharing import Role, TensorKey, balance, find_roles, receivers
from seamark._storage.memory.sizing import Sizing
from seamark._storage.memory.slots import SPARE, Slots, SnapshotSlot, slots_in
from seamark._storage.memory.staging import Staging
from seamark._storage.save_order import SaveNotes
from seamark._torch import gpu, nccl
from seamark._torch.background import Background
from seamark._torch.group import barrier, group_for, of_rank, own_rank, totals, world_size
from seamark._worker.activity.progress import KeptSnapshots
from seamark._worker.calls.call import Call
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory

CHANGING = "changing entries "
"""Name prefix of the per-rank area in host memory that lists the entries modified during an overlapped copy."""


class _Unpublished(NamedTuple):
    """A snapshot whose copy has begun. ``groups`` is the number of NCCL groups at that time."""

    step: int
    packed: Packed
    slot: SnapshotSlot
    arrangement: Arrangement
    groups: int


class MemoryStorage(Storage):
    """Stores and restores the in-memory snapshots of one run.

    Args:
        memory: the run's host memory. If None, snapshots are only used to stage checkpoints.
        call: is notified of each step that all ranks have in a snapshot.
        shards: each rank's model shard.
        disk_is_busy: returns whether this rank is still saving a snapshot, which must be kept until then. None if the
            run has no checkpoint directory.

    Attributes:
        outlives: whether the snapshots outlive the processes.
        kept: the snapshots that the ranks keep.
        budget: the memory that snapshots may take on this host.
        wants_checkpoint: whether snapshots have given way, so that a failure may need a checkpoint that is not due yet.
        group: after `open`, the process group for the votes.
        attempt: after `open`, a name that all ranks share, and that is new after each failure.
        needs_plan: whether the ranks have to compare their tensors before the next copy.
        parcels: adds the script's files to the copies for other hosts.
        copy: the most recent copy into a staging buffer.
        slots: this rank's staging buffers, available after `open`.
    """

    def __init__(
        self, memory: HostMemory | None, call: Call, shards: Sequence[Shard], disk_is_busy: Callable[[], bool] | None
    ) -> None:
        self._memory, self.outlives = memory or HostMemory.private(), memory is not None
        self._call, iteration = call, call.iteration
        self._is_over: Callable[[], bool] = lambda: call.iteration != iteration or call.is_given_up
        """Returns whether a failure has ended this attempt.

        If so, NCCL may have corrupted tensors, and the staging buffers belong to the next attempt.
        """
        self._rank, self._shards = own_rank(), shards
        self._disk_is_busy = disk_is_busy
        self._notes = SaveNotes(memory, self._rank)
        self._index: SnapshotIndex | None = None
        self.kept = Kept()
        self.parcels: ParcelSender | None = None
        self.attempt = ""
        self._roles: dict[TensorKey, Role] = {}
        self._room: Room | None = None
        self.budget = MemoryBudget(self._memory)
        self.needs_plan = True
        self._arrangement: Arrangement | None = None
        self._changing: set[str] = set().union(*map(json.loads, self._memory.headers(CHANGING)))
        """The entries that were taken for stable, and have changed during a copy."""
        self._known_changing = self._changing
        self.wants_checkpoint = False
        self._granted = 0
        """The most bytes for which `has_room_for` has found room."""
        self.copy: Copy | None = None
        self._unpublished: _Unpublished | None = None
        self._own = Vote(missing=True)
        """This rank's vote on its most recent copy."""

    def read(self, template: Template) -> Found | None:
        """Returns this rank's state from the latest complete snapshot, or None. Later snapshots are dropped."""
        self._index = SnapshotIndex(self._memory, outlives=self.outlives)
        version, found = self._index.restore(self._shards, template)
        self.kept = self._index.go_on_from(version)
        self._notes.good(self.kept.versions())
        return found

    def drop_all(self) -> None:
        """Drops the snapshots that `read` has kept, because the run resumes from an earlier state."""
        assert self._index is not None
        self.kept = self._index.go_on_from(None)
        self._notes.good(self.kept.versions())

    def write(self, step: int, state: PackedState) -> str:
        """Takes a snapshot synchronously and waits for its replication. Returns an error message or an empty string."""
        self.open(step)
        version = self._version(step)
        self._mirror.awaited = version
        # The first vote may only free a buffer, and the second show that shared tensors have begun to differ.
        for _ in range(3 * self.outlives):
            self._mirroring.result()
            is_unsent = self._room and self._room.mirrors and version not in (self.kept.sending, self.kept.mirrored)
            if self.kept.confirmed != version:
                self.begin_copy(step, Packed(state), waits=True)
                if result := self.finish_copy():
                    self.publish(result)
            elif is_unsent:
                self._own = Vote(missing=self.view(step) is None)
            else:
                break
            self.follow(step, Vote(*totals(self.vote(Vote()), self.group)))
            self.free_unused()
        self._mirroring.result()
        self._mirror.awaited = None
        barrier()
        return "" if self.kept.confirmed == version else "a host has too little memory for the snapshot"

    def open(self, step: int) -> None:
        """Sets up the process groups, threads and buffer pool for writing, once. A restart need not wait for this."""
        if self.attempt:
            return
        index, self._index = self._index, None
        if index is None:
            # The ranks have their state from elsewhere, but a second fault may need the snapshots.
            index = SnapshotIndex(self._memory, outlives=self.outlives)
            self.kept = index.go_on_from(index.newest(step - 1))
        self._places, self.outlives = index.places, index.outlives
        others = receivers([place.host for place in self._places]) if self.outlives else []
        self._sending_ranks = [rank for rank, receiver in enumerate(others) if receiver == self._rank]
        peers = [others[self._rank], *self._sending_ranks] if others else []
        self.group = group_for(self, peers=peers)
        self._mirror = Mirror(peers)
        self._receivers = others if self._mirror.is_on else []
        attempt = of_rank(0, secrets.token_hex(8))
        self._senders: dict[int, Slots] = {}
        self._of_others: list[Slots] = []
        self._sends_copies: bool | None = None
        """Whether `_senders` and `_of_others` were chosen for a room with mirrors; None before the first choice."""
        useful = FULL + (self._disk_is_busy is not None) + 2 * bool(self._receivers) if self.outlives else 1
        self._sizing = Sizing(self.budget, self._places[self._rank].host, self._receivers, useful)
        with self._call.fence.atomic():
            self._mirroring = Background[bool]("seamark-mirror")
            self.slots = Slots(self._memory, self._rank, Background("seamark-slots"), self._is_over)
        self._staging = Staging(self.slots, self._sizing, self.budget, self._notes, self._is_over)
        self.attempt = attempt

    def map_slots_ahead(self, step: int) -> None:
        """Starts mapping and pinning large buffers after a restore, which a new process must redo. Collective."""
        if self._index and self._index.has_large_slots:
            self.open(step)
            self.slots.gpu = None if (own := gpu.own()) is None else torch.device("cuda", own)
            if size := self.slots.largest():
                kept = self.kept.versions()
                self.slots.make_ahead(size, kept, self.slots.count_ready(size, kept))

    @property
    def is_large(self) -> bool:
        """Whether the latest state is large enough for its buffers to be preallocated in the background."""
        return self._arrangement is not None and self._arrangement.is_large

    @property
    def state_bytes(self) -> int:
        """The size in bytes of this rank's latest state, including the tensors that another rank stores."""
        return self._arrangement.state_bytes if self._arrangement else 0

    @property
    def share(self) -> int:
        """The number of bytes that this rank contributes to an emergency checkpoint."""
        return self._arrangement.share if self._arrangement else 0

    @property
    def room(self) -> Room | None:
        """The snapshots that fit into the hosts' memory; None until the ranks have tried to take one."""
        return self._room

    @property
    def has_room(self) -> bool:
        """False if the hosts have too little memory for snapshots."""
        return self._room is None or self._room.slots > 0

    def has_room_for(self, size: int) -> bool:
        """Returns whether the budget has ``size`` bytes for each of the host's ranks, and for each snapshot again."""
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        if size * ranks < NEGLIGIBLE:
            return True
        taken = max(self._room.taken.values(), default=0) if self._room else 0
        # Buffers that have grown for an earlier copy don't shrink.
        growth = taken * max(0, size - self._granted) / max(self.state_bytes, size)
        most = self.budget.concession.most
        allowed = self.budget.available() if most is None else min(most, self.budget.available())
        if taken + growth + size * ranks > allowed:
            return False
        self._granted = max(self._granted, size)
        return True

    @property
    def is_full(self) -> bool:
        """Whether the next snapshot has to wait for the end of a write or a transfer. It is the same on all ranks."""
        return self._room is not None and self.kept.is_full(self._room.slots)

    @property
    def needs_vote(self) -> bool:
        """Whether this rank has given memory back since the last vote."""
        return bool(self.attempt) and self._staging.needs_vote

    @property
    def overwrites_only_snapshot(self) -> bool:
        """Whether a restart would find no snapshot during the next copy."""
        return self._room is not None and self._room.slots == 1 and self.kept.confirmed is not None

    def summary(self, seconds: float, share: float) -> KeptSnapshots:
        """Returns the snapshot status to report, given a snapshot's cost and its time fraction. Valid after `open`."""
        kept = (self.kept.confirmed, self.kept.mirrored) if self.outlives else (None, None)
        in_memory, on_other_host = (version.step if version else -1 for version in kept)
        has_room, has_room_for_copies = self.has_room and self.outlives, self._room is None or self._room.mirrors
        state, memory = (self._room.state, max(self._room.taken.values())) if self._room and has_room else (0, 0)
        flags = has_room, bool(self._receivers), has_room_for_copies
        return KeptSnapshots(in_memory, on_other_host, seconds, share, *flags, state_bytes=state, memory_bytes=memory)

    def is_invalid(self, groups: int = 0) -> bool:
        """Returns whether NCCL may have corrupted tensors.

        If fewer than ``groups`` NCCL groups remain, one may have been aborted.
        """
        return self._is_over() or nccl.has_failed() or len(nccl.groups()) < groups

    def _version(self, step: int) -> Version:
        return Version(step, self.attempt, world_size())

    # --- the copy ------------------------------------------------------------------------------------------

    def begin_copy(
        self,
        step: int,
        packed: Packed | None,
        stable: frozenset[str] = frozenset(),
        searched: Sequence[int] = (),
        *,
        waits: bool,
        in_each_step: bool = False,
    ) -> None:
        """Starts copying a state into a staging buffer, if one is free or can be spared.

        Args:
            step: the next step.
            packed: the state, or None if this rank could not resume from this point.
            stable: the entries that don't change before ``copy.before_update()``.
            searched: the indices of the tensors to scan for NaN and inf.
            waits: whether to wait for a large buffer that is not allocated yet.
            in_each_step: whether the user wants a snapshot in each step, and so as many buffers as that takes.
        """
        self.copy = None
        self._sizing.must_not_wait |= in_each_step
        if self._changing != self._known_changing and stable:
            # Only now is it clear that the loop goes on, and that neither a restore nor later code made the change.
            self._note_changing()
        if self.needs_plan:
            self._compare(step, packed)
        if packed is None or (self.needs_plan and self._room is None):
            return
        arguments = packed, self._roles, stable - self._changing, searched
        if self._arrangement is None or not self._arrangement.fits(*arguments):
            self._arrangement = Arrangement(*arguments)
        arrangement = self._arrangement
        self._own = Vote(missing=True, needs_plan=arrangement.unknown_bytes > 0)
        waits |= not arrangement.is_large
        # Otherwise the buffers would grow to hold new tensors once for each rank.
        if waits or world_size() == 1 or arrangement.unknown_bytes <= SPARE * arrangement.state_bytes:
            self._sizing.measure(arrangement, self._roles)
            if self._room is None:
                self._adopt(self._sizing.agree(self.group))
            with self._staging.skipping_without_memory(step):
                if slot := self._staging.take(arrangement, self.kept, waits=waits):
                    self.copy = Copy(packed.tensors, arrangement, slot)
                    self._unpublished = _Unpublished(step, packed, slot, arrangement, len(nccl.groups()))
        packed.release()

    def _note_changing(self) -> None:
        """Warns about entries that were modified during an overlapped copy, and records them in host memory.

        Without the record, a restarted process would lose a snapshot to rediscover them.
        """
        self._known_changing, names = self._changing, sorted(self._changing)
        with contextlib.suppress(OSError):
            self._memory.area(f"{CHANGING}{self._rank}").write_header(json.dumps(names).encode())
        tell_user(
            "the script changes weights or the state of an optimizer outside of optimizer.step(), so from now on each "
            f"snapshot waits for the copy of: {', '.join(names)}"
        )

    def finish_copy(self) -> CopyResult | None:
        """Waits for the pending copy and returns its result, or None if there is no copy or it may be corrupt."""
        if self.copy is None or self._unpublished is None:
            return None
        step, *_, arrangement, groups = self._unpublished
        with self._staging.skipping_without_memory(step):
            result = self.copy.finish()
            self._changing = self._changing | {arrangement.entries[number] for number in result.changed}
            # Only now have the collectives before the snapshot ended.
            if not result.changed and not ((self.copy.is_overlapped or groups) and self.is_invalid(groups)):
                return result
        return None

    def publish(self, result: CopyResult) -> None:
        """Makes the copy a snapshot that a restart can find."""
        assert self._unpublished is not None
        step, packed, slot, places, _ = self._unpublished
        rank, entries = self._rank, packed.entries(result.contents, places.offsets)
        checksums = {key: result.contents[number].checksum for key, number in places.keys.items()}
        sizes = places.size, places.mirrored, places.share
        with self._staging.skipping_without_memory(step):
            # An earlier try at this step may have divided the tensors among the ranks in another way.
            self.slots.drop(self._version(step))
            slot.publish(Description(self._version(step), rank, self._shards[rank], entries, *sizes))
            self._own = self._own._replace(missing=False, unequal=balance(rank, self._roles, checksums))

    def drop(self, step: int) -> None:
        """Discards this rank's snapshot of ``step``."""
        if not self._is_over():
            self.slots.drop(self._version(step))

    def _compare(self, step: int, packed: Packed | None) -> None:
        """Finds out which tensors are equal on which ranks. This waits for all ranks."""
        # Ranks whose tensor has differed once never share it again, or each change would cost a snapshot.
        firsts, own = {key: role.first for key, role in self._roles.items()}, None
        with self._staging.skipping_without_memory(step):
            if packed is not None:
                own = {
                    key: (world_size() > 1 and content_of(packed.tensors[number]), firsts.get(key))
                    for key, number in packed.keys().items()
                }
        if (roles := find_roles(own, self._shards, self._places, self.group)) is not None:
            self.needs_plan, self._roles = False, roles

    def _adopt(self, room: Room) -> None:
        before = self._room.slots if self._room else 1
        self.wants_checkpoint |= room.slots < min(before, FULL) and self.kept.confirmed is not None
        self._room = room
        self.kept = self.kept.within(room.slots, mirrors=room.mirrors)

    def _assign_slots(self, room: Room) -> None:
        """Finds the slots that this rank fills for others, and those that no rank on this host fills any more."""
        self._sends_copies = room.mirrors
        near = [rank for rank, place in enumerate(self._places) if place.memory == self._memory.id]
        copies = dict(enumerate(self._receivers if room.mirrors else ()))
        self._senders = {
            rank: self._senders.get(rank) or Slots(self._memory, rank)
            for rank, receiver in copies.items()
            if receiver == self._rank
        }
        unused = (rank for rank in slots_in(self._memory) if rank not in near and copies.get(rank) not in near)
        self._of_others = [Slots(self._memory, rank) for rank in unused if self._rank == near[0]]

    # --- the vote ------------------------------------------------------------------------------------------

    def vote(self, own: Vote) -> Vote:
        """Returns ``own`` with the status of this rank's snapshot, replication and checkpoint write filled in."""
        of_copy, self._own, self._unpublished = self._own, Vote(missing=True), None
        is_sending = self._mirroring.is_busy
        not_sent = not is_sending and self._mirroring.result() is False
        if not_sent and self._mirror.lacks_memory:
            self._mirror.lacks_memory = False
            self._sizing.give_way(FULL - 1, NO_MEMORY)
        has_dropped = self._staging.begin_vote()
        return own._replace(
            missing=of_copy.missing,
            unequal=of_copy.unequal,
            sending=is_sending,
            not_sent=not_sent,
            resting=self._mirror.is_resting,
            writing=bool(self._disk_is_busy and self._disk_is_busy()),
            needs_plan=of_copy.needs_plan,
            needs_room=self._sizing.is_outdated(),
            dropped=has_dropped,
            unready=self.slots.are_being_made,
        )

    def follow(self, step: int, vote: Vote, *, is_anchor: bool = False) -> SnapshotView | None:
        """Updates the kept snapshots and starts replication, according to the summed votes.

        Returns the snapshot if it should now be saved: as a checkpoint, or because it ``is_anchor``.
        """
        self.needs_plan |= bool(vote.needs_plan or (vote.unequal and not vote.missing))
        version = self._version(step)
        wants_another = bool(vote.waits) and self._sizing.want_another()
        if wants_another or vote.needs_room:
            self._adopt(self._sizing.agree(self.group))
        saving = vote._replace(disk_is_due=True) if is_anchor else vote
        self.kept = self.kept.after(saving, version, mirrors=bool(self._room and self._room.mirrors))
        if self._room:
            self._adopt(self._room)
        kept = self.kept
        if self._is_over():
            return None
        if self._room and self._sends_copies != self._room.mirrors and not vote.sending:
            self._assign_slots(self._room)
        if kept.confirmed == version and self.outlives:
            self._notes.good(kept.versions())
            self._call.saved(step)
        if kept.sending == version and not vote.sending:
            self._begin_mirror(self.slots.having(version), {*filter(None, [kept.mirrored])} - {version})
        if kept.writing != version or vote.writing:
            return None
        self.wants_checkpoint &= not vote.disk_is_due
        return self._view(version)

    def view(self, step: int) -> SnapshotView | None:
        """Returns this rank's snapshot of ``step``, or None unless it is the latest snapshot that all ranks have.

        It stays in memory until the next snapshot begins.
        """
        version = self._version(step)
        return self._view(version) if version == self.kept.confirmed and self._staging.lend() else None

    def _view(self, version: Version) -> SnapshotView:
        slot = self.slots.having(version)
        assert slot.description is not None
        on_host = OnHost((each for slots in slots_in(self._memory).values() for each in slots), version)
        return SnapshotView(slot.description, on_host, slot.for_reading() if slot.description.size else memoryview(b""))

    def _begin_mirror(self, slot: SnapshotSlot, kept: set[Version]) -> None:
        receiver, senders = self._receivers[self._rank], self._senders
        self._mirroring.start(lambda: self._mirror.exchange(slot, receiver, senders, kept, self._is_over, self.parcels))

    def send_to_next_host(self, data: bytes) -> dict[int, bytes]:
        """Sends a short message where this rank's snapshots are copied to. Returns the messages received, by rank.

        All ranks must call it, in the thread of the votes.
        """
        if not self._receivers:
            return {}
        return exchange_bytes(self.group, data, self._receivers[self._rank], self._sending_ranks)

    def free_unused(self) -> None:
        """Frees staging buffers that exceed the memory budget or that no rank uses. Call it after `follow`."""
        if self._is_over():
            return
        if not self.outlives:
            self.kept = Kept(writing=self.kept.writing)
        kept = self.kept.versions()
        self._staging.end_vote(self.kept, watches=self.is_large and self.has_room)
        for slots in self._of_others:
            slots.shrink(kept, 0)
        self._of_others = [slots for slots in self._of_others if slots.count(kept)]
