"""The `Storage` in the memory of the hosts.

A write has four parts, so that the engine can leave the last ones to a thread: `begin_copy`, `publish`, a `vote` of all
ranks, and what has to `follow` from their sum.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

from seamark._state.checksums import Content, content_of
from seamark._state.schema import PackedState, Shard
from seamark._storage.interface import Found, Storage, Template
from seamark._storage.memory import mirror
from seamark._storage.memory.copying import ChangedDuringCopy, Copy
from seamark._storage.memory.index import OnHost, SnapshotIndex, SnapshotView
from seamark._storage.memory.limits import MOST_SLOTS, Need, Room, allowed_bytes, room_for
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.retention import Kept, Version, Vote
from seamark._storage.memory.sharing import Role, TensorKey, balance, receivers, roles_of
from seamark._storage.memory.slots import Description, Slots, SnapshotSlot, slots_in
from seamark._torch import nccl
from seamark._torch.background import Background
from seamark._torch.group import gather, group_for, own_rank, totals, world_size
from seamark._worker.call import Call
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.snapshots")


class _Unpublished(NamedTuple):
    """A snapshot whose copy has begun. ``groups`` is the number of NCCL groups at that time."""

    step: int
    packed: Packed
    slot: SnapshotSlot
    arrangement: tuple[list[int], int, int]
    groups: int


class MemoryStorage(Storage):
    """The snapshots of one training.

    Args:
        memory: that of the training on this host; None if there is none. Then snapshots only serve the disk.
        call: learns of each step that is safe.
        shards: by rank, its part of the model.
        disk_is_busy: whether this rank still writes a snapshot to the disk, which must stay until then.

    Attributes:
        outlives: whether the snapshots outlive the processes.
        kept: those that no rank may overwrite.
        group: after `open`, the process group for the votes.
        copy: the last one into a slot.
        copies: their number.
    """

    def __init__(
        self, memory: HostMemory | None, call: Call, shards: Sequence[Shard], disk_is_busy: Callable[[], bool]
    ) -> None:
        self._memory, self.outlives = memory or HostMemory.private(), memory is not None
        self._call, self._iteration = call, call.iteration
        self._rank, self._shards = own_rank(), shards
        self._disk_is_busy = disk_is_busy
        self._index: SnapshotIndex | None = None
        self.kept = Kept()
        self._attempt = ""
        self._roles: dict[TensorKey, Role] = {}
        self._room: Room | None = None
        self._needs_plan = self._overlaps = True
        self._most_slots = MOST_SLOTS
        self._is_short_of_memory = self._has_written = False
        self.copy: Copy | None = None
        self.copies = 0
        self._unpublished: _Unpublished | None = None
        self._own = Vote(missing=True)
        """What this rank has to say about its last copy."""

    def read(self, template: Template) -> Found | None:
        """See `Storage`. Later snapshots are dropped."""
        self._index = SnapshotIndex(self._memory, outlives=self.outlives)
        version, found = self._index.restore(self._shards, template)
        self.kept = self._index.go_on_from(version)
        return found

    def write(self, step: int, state: PackedState) -> str:
        """See `Storage`. It also waits until the other hosts have their copies."""
        self.open(step)
        version = self._version(step)
        # Twice, because the first vote may show that shared tensors have begun to differ.
        for _ in range(2 * self.outlives):
            self._mirroring.result()
            if self.kept.confirmed != version or self.kept.sending not in (None, version):
                self.begin_copy(step, Packed(state))
                if (contents := self.wait_for_copy()) is not None:
                    self.publish(contents)
                self.follow(step, Vote(*totals(self.vote(Vote()), self.group)))
                self.free_unused()
        self._mirroring.result()
        gather(None)
        return "" if self.kept.confirmed == version else "a host has no room for it"

    def open(self, step: int) -> None:
        """Prepares the first write, once. A restart need not wait for this."""
        if self._attempt:
            return
        index, self._index = self._index, None
        if index is None:
            # The ranks have their state from elsewhere, but a second fault may need the snapshots.
            index = SnapshotIndex(self._memory, outlives=self.outlives)
            self.kept = index.go_on_from(index.newest(step - 1))
        self._places, self.outlives = index.places, index.outlives
        self._receivers = receivers([place.host for place in self._places]) if self.outlives else []
        self.group = group_for(self)
        self._mirror_group = group_for(self) if self._receivers else None
        attempt = gather(secrets.token_hex(8))[0]
        self._slots = Slots(self._memory, self._rank)
        self._senders: dict[int, Slots] = {}
        self._of_others: list[Slots] = []
        with self._call.fence.atomic():
            self._mirroring = Background[bool]("seamark-mirror")
        self._attempt = attempt

    @property
    def has_room(self) -> bool:
        """False if the hosts have too little memory for snapshots."""
        return self._room is None or self._room.slots > 0

    def is_invalid(self, groups: int = 0) -> bool:
        """Whether NCCL may have left wrong values. If it has fewer groups than these, one may have been aborted."""
        return self._is_over() or nccl.has_failed() or len(nccl.groups()) < groups

    def _is_over(self) -> bool:
        """Whether a fault has ended this attempt. Then NCCL may have left wrong values, and the slots are another's."""
        return self._call.iteration != self._iteration or self._call.is_given_up

    def _version(self, step: int) -> Version:
        return Version(step, self._attempt, world_size())

    # --- the copy ------------------------------------------------------------------------------------------

    def begin_copy(self, step: int, packed: Packed | None, stable: Container[int] = ()) -> None:
        """Begins to copy a state into a free slot, if there is one.

        Args:
            step: the next step.
            packed: None if the training could not go on from this moment on this rank.
            stable: the addresses of the tensors on GPUs that don't change before ``copy.before_update()``.
        """
        self.copy = None
        if self.has_room and self._needs_plan:
            self._plan(packed)
        if packed is None or self._room is None or not self.has_room:
            return
        self._own = Vote(missing=True, needs_plan=not packed.keys() <= self._roles.keys())
        offsets, size, _ = arrangement = packed.arrange(self._roles)
        if slot := self._free_slot(step, size, self._room.slots):
            self.copies += 1
            # The snapshots 1, 2, 4, 8 and so on are checked.
            is_checked = self.copies & (self.copies - 1) == 0
            self.copy = Copy(packed.items(offsets, stable if self._overlaps else ()), slot, is_checked=is_checked)
            self._unpublished = _Unpublished(step, packed, slot, arrangement, len(nccl.groups()))
        packed.release()

    def wait_for_copy(self) -> list[Content] | None:
        """The content of each of its tensors; None if there is no copy, or it may have wrong values."""
        if self.copy is None or self._unpublished is None:
            return None
        try:
            contents, groups = self.copy.contents(), self._unpublished.groups
        except ChangedDuringCopy:
            self._overlaps = False
            tell_user(
                "the script changes weights or the state of an optimizer outside of optimizer.step(), so the "
                "training waits for each snapshot from now on"
            )
            return None
        # Only now have the collectives before the snapshot ended.
        return None if (self.copy.is_overlapped or groups) and self.is_invalid(groups) else contents

    def publish(self, contents: list[Content]) -> None:
        """Makes the copy a snapshot that a restart can find."""
        assert self._unpublished is not None
        step, packed, slot, (offsets, size, mirrored), _ = self._unpublished
        rank, entries = self._rank, packed.entries(contents, offsets)
        try:
            slot.publish(Description(self._version(step), rank, self._shards[rank], entries, size, mirrored))
        except OSError:
            self._most_slots, self._is_short_of_memory = 0, True
            return
        self._own = self._own._replace(missing=False, unequal=balance(rank, self._roles, packed.checksums(contents)))

    def drop(self, step: int) -> None:
        """Takes back this rank's snapshot of a step."""
        if not self._is_over():
            self._slots.drop(self._version(step))

    def _free_slot(self, step: int, size: int, most: int) -> SnapshotSlot | None:
        kept = self.kept.versions()
        try:
            slot = self._slots.take(size, kept, most)
        except OSError as error:
            log.warning("the snapshot of step %d is left out: %s", step, error)
            self._most_slots, self._is_short_of_memory = self._slots.count(kept), True
            return None
        if slot is None and self._rank == 0:
            tell_user(
                f"the hosts have memory for only {most} snapshots of each rank, so some steps get none while one is "
                "written to the disk or sent to another host. A fault then repeats several steps"
            )
        return slot

    def _plan(self, packed: Packed | None) -> None:
        """Finds out which tensors are equal, and how many snapshots fit. This waits for all ranks."""
        # Ranks whose tensor has differed once never share it again, or each change would cost a snapshot.
        firsts = {key: role.first for key, role in self._roles.items()}
        own = packed and {key: (content_of(tensor), firsts.get(key)) for key, tensor in packed.large().items()}
        checksums = gather(own, self.group)
        if packed is None or None in checksums:
            return
        self._needs_plan = False
        self._roles = roles_of(self._rank, checksums, self._places)
        _, stored, mirrored = packed.arrange(self._roles)
        allowed = allowed_bytes(self._memory.used_bytes())
        need = Need(self._places[self._rank].host, allowed, stored, mirrored, self._most_slots)
        self._room = room = room_for(gather(need, self.group), self._receivers)
        self._is_short_of_memory = False
        if room.warning and self._rank == 0:
            tell_user(room.warning)
        self._mirroring.result()
        if not room.mirrors:
            self.kept = self.kept._replace(mirrored=None, sending=None)
        if not room.slots:
            # An older snapshot would be restored in place of the newer states on the disk.
            self.kept = Kept(writing=self.kept.writing)
        self._assign_slots(room)

    def _assign_slots(self, room: Room) -> None:
        """Finds the slots that this rank fills for others, and those that no rank on this host fills any more."""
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
        """Adds to this rank's vote what has become of its copies since the last one."""
        of_copy, self._own, self._unpublished = self._own, Vote(missing=True), None
        is_sending = self._mirroring.is_busy
        not_sent = not is_sending and self._mirroring.result() is False
        if not_sent and self._most_slots > 2:
            self._most_slots, self._is_short_of_memory = 2, True
        return own._replace(
            missing=of_copy.missing,
            unequal=of_copy.unequal,
            sending=is_sending,
            not_sent=not_sent,
            writing=self._disk_is_busy(),
            needs_plan=of_copy.needs_plan or self._is_short_of_memory,
        )

    def follow(self, step: int, vote: Vote) -> SnapshotView | None:
        """Keeps and sends what the sum of the votes says. Returns the snapshot if it has to go to the disk now."""
        self._needs_plan |= bool(vote.needs_plan or (vote.unequal and not vote.missing))
        version, before = self._version(step), self.kept
        self.kept = kept = before.after(vote, version, mirrors=bool(self._room and self._room.mirrors))
        self._has_written = bool(before.writing and not kept.writing)
        if self._is_over():
            return None
        if kept.confirmed == version and self.outlives:
            self._call.saved(step)
        if kept.sending == version and not vote.sending:
            self._begin_mirror(self._slots.having(version), kept.versions() - {version})
        if kept.writing != version or vote.writing:
            return None
        description = self._slots.having(version).description
        assert description is not None
        on_host = OnHost((slot for slots in slots_in(self._memory).values() for slot in slots), version)
        return SnapshotView(description, on_host)

    def _begin_mirror(self, slot: SnapshotSlot, kept: set[Version]) -> None:
        receiver, senders = self._receivers[self._rank], self._senders
        self._mirroring.start(lambda: mirror.exchange(self._mirror_group, slot, receiver, senders, kept, self._is_over))

    def free_unused(self) -> None:
        """After `follow`, gives back the memory of the slots that are no longer needed."""
        if self._is_over():
            return
        if not self.outlives:
            self.kept = Kept(writing=self.kept.writing)
        kept = self.kept.versions()
        if self._has_written or not self.has_room:
            self._slots.shrink(kept, spare=int(self.outlives and self.has_room))
        for slots in self._of_others:
            slots.shrink(kept, spare=0)
        self._of_others = [slots for slots in self._of_others if slots.count(kept)]
