"""Takes the snapshots of one training, in one attempt.

Between two steps the loop calls `Snapshots.take`, which copies the state. A thread then lets the ranks vote on it, and
starts the copy to another host and the write to the disk. The loop needs the result of the vote only a step later.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, Protocol

from seamark._base.background import Background
from seamark._engine.bad_steps.guard import StateCheck, StepGuard
from seamark._state.checksums import content_of
from seamark._state.schema import Shard
from seamark._storage.memory import mirror
from seamark._storage.memory.copying import ChangedDuringCopy, Copy
from seamark._storage.memory.index import Found, OnHost, SnapshotIndex
from seamark._storage.memory.limits import MOST_SLOTS, Allowance, Need, Room, allowed_bytes, room_for
from seamark._storage.memory.packing import Packed
from seamark._storage.memory.retention import Kept, Version, Vote
from seamark._storage.memory.sharing import Role, TensorKey, balance, receivers, roles_of
from seamark._storage.memory.slots import Description, Slots, SnapshotSlot, slots_in
from seamark._torch import nccl
from seamark._torch.group import gather, group_for, own_rank, totals, world_size
from seamark._worker.call import Call
from seamark._worker.host_memory import HostMemory
from seamark._worker.notices import tell_user

log = logging.getLogger("seamark.snapshots")

Capture = Callable[[], Mapping[str, Any] | None]
"""Returns the packed state; None if the training can't go on from this moment."""


class Disk(Protocol):
    """Writes snapshots to the disk, in the background."""

    def is_due(self) -> bool:
        """Whether the next snapshot should be written."""

    def is_busy(self) -> bool:
        """Whether one is still being written."""

    def begin(self, description: Description, on_host: OnHost, group: Any) -> None:
        """Begins to write this rank's snapshot. All ranks call this together, and may talk in this group."""


class Snapshots:
    """The snapshots of this rank. All ranks call all methods together, but for `before_update`.

    Args:
        memory: that of the training on this host; None if there is none. Then snapshots are only taken for the disk.
        call: learns of each step that is safe.
        shards: by rank, its part of the model.
        max_overhead: the share of the training's time that snapshots may take; None for no limit.
        guard: looks at each state before it is kept.
        disk: gets a snapshot from time to time.
    """

    def __init__(
        self,
        memory: HostMemory | None,
        call: Call,
        shards: Sequence[Shard],
        max_overhead: float | None,
        guard: StepGuard,
        disk: Disk | None = None,
    ) -> None:
        if max_overhead is not None and not max_overhead > 0:
            raise ValueError(f"max_overhead is a share of the time, such as 0.02, or None; not {max_overhead!r}")
        self._memory = memory or HostMemory.private()
        self._outlives = memory is not None
        self._call, self._iteration = call, call.iteration
        self._rank, self._shards = own_rank(), shards
        self._max_overhead = max_overhead
        self._guard = guard
        self._disk = disk
        self._survey: SnapshotIndex | None = None
        self._kept = Kept()
        self._attempt = ""
        """Empty until the first step has ended."""
        self._roles: dict[TensorKey, Role] = {}
        self._room: Room | None = None
        self._needs_plan = True
        self._most_slots = MOST_SLOTS
        self._is_short_of_memory = False
        self._allowance = Allowance(max_overhead)
        self._taken = 0
        self._copy: Copy | None = None
        self._overlaps = True
        self._last = (0.0, 0.0)
        """When the last step began, and the processor time of the snapshot before it."""
        self.names_its_cost = True
        """Whether the user is told when snapshots are left out."""

    # --- after a fault -------------------------------------------------------------------------------------

    def restore(self, wanted: Callable[[], Mapping[str, Any]]) -> Found | None:
        """This rank's state in the newest snapshot that all ranks have. ``wanted`` is as in `SnapshotIndex.restore`."""
        self._survey = SnapshotIndex(self._memory, outlives=self._outlives)
        version, found = self._survey.restore(self._shards, wanted)
        self._kept = self._survey.go_on_from(version)
        return found

    def _begin(self, step: int) -> None:
        """Does what a restart need not wait for."""
        if self._survey is None:
            # The ranks have their state from elsewhere, but a second fault may need the snapshots.
            self._survey = SnapshotIndex(self._memory, outlives=self._outlives)
            self._kept = self._survey.go_on_from(self._survey.newest(step - 1))
        self._places, self._outlives = self._survey.places, self._survey.outlives
        self._survey = None
        self._receivers = receivers([place.host for place in self._places]) if self._outlives else []
        self._group = group_for(self)
        self._mirror_group = group_for(self) if self._receivers else None
        attempt = gather(secrets.token_hex(8))[0]
        self._slots = Slots(self._memory, self._rank)
        self._senders: dict[int, Slots] = {}
        self._of_others: list[Slots] = []
        with self._call.fence.atomic():
            self._voting = Background[Vote]("seamark-snapshots")
            self._mirroring = Background[bool]("seamark-mirror")
        self._attempt = attempt

    # --- between two steps ---------------------------------------------------------------------------------

    def last_vote(self) -> Vote:
        """Waits for the vote on the last step. Raises `BadStep` or `RestartAbort` if that step was bad."""
        vote = self._voting.result() if self._attempt else None
        self._guard.raise_if_refused()
        return vote or Vote()

    def check(self, step: int) -> None:
        """Raises as `last_vote` if the present state is bad. Call it before a save that is not from a snapshot."""
        self.last_vote()
        if look := self._guard.look(step):
            if self._guard.compares:
                look.compute_checksums()
            vote = Vote(*totals(self._guard.vote(look, Vote())))
            self._guard.judge(look, vote, None, self._is_invalid, drop=lambda: None)
            self._guard.raise_if_refused()

    @property
    def has_room(self) -> bool:
        """False if the hosts have too little memory for snapshots."""
        return self._room is None or self._room.slots > 0

    def take(self, step: int, capture: Capture, own: Vote, stable: Callable[[], Container[int]] = set) -> None:
        """Takes a snapshot, unless it would cost too much.

        Args:
            step: the next step.
            capture: is called at once, if at all.
            own: what the loop has to tell the other ranks.
            stable: returns the addresses of the tensors on GPUs that don't change before `before_update` is called.
        """
        if not self._attempt:
            self._begin(step)
        last = self.last_vote()
        self._count_time()
        is_wanted = (self._outlives and (not last.too_costly or self._guard.needs(step))) or (
            last.disk_is_due and not last.writing and not self._kept.writing
        )
        self._take(step, capture if is_wanted else lambda: None, own, stable, may_plan=bool(is_wanted))

    def secure(self, step: int, capture: Capture) -> None:
        """Takes a snapshot whatever it costs, and waits until the other hosts have it too."""
        if not self._attempt:
            self._begin(step)
        # Twice, because the first vote may show that shared tensors have begun to differ.
        for _ in range(2 * self._outlives):
            self._wait_for_mirror()
            if self._kept.confirmed != (version := self._version(step)) or self._kept.sending not in (None, version):
                self._take(step, capture, Vote(), set, may_plan=True)
        self._wait_for_mirror()
        gather(None)

    def before_update(self) -> None:
        """Waits until the GPU has copied the stable tensors. Call it before each step of an optimizer."""
        if self._copy is not None:
            self._copy.before_update()

    def _version(self, step: int) -> Version:
        return Version(step, self._attempt, world_size())

    def _is_over(self) -> bool:
        """Whether a fault has ended this attempt. Then NCCL may have left wrong values, and the slots are another's."""
        return self._call.iteration != self._iteration or self._call.is_given_up

    def _is_invalid(self, groups: int = 0) -> bool:
        """Whether NCCL may have left wrong values. If it has fewer groups than these, one may have been aborted."""
        return self._is_over() or nccl.has_failed() or len(nccl.groups()) < groups

    def _wait_for_mirror(self) -> None:
        self.last_vote()
        self._mirroring.result()

    def _count_time(self) -> None:
        began, cost = self._last
        if not began:
            return
        seconds, cost = time.monotonic() - began, cost + (self._copy.gpu_seconds() if self._copy else 0.0)
        # The first snapshots fill new pages of memory, which later ones don't.
        self._allowance.step(seconds, cost if self._taken > 2 else 0.0)
        if self._allowance.is_used_up and self._copy and self._max_overhead and self.names_its_cost:
            self.names_its_cost = False
            every = math.ceil(cost / self._max_overhead / max(seconds - cost, 1e-6))
            log.warning("a snapshot takes %.1f ms, so one is taken about every %d steps", cost * 1_000, every)
            tell_user(
                f"a snapshot in each step would take more than {self._max_overhead * 100:g} % of the time, so some are "
                "left out, and a fault may repeat several steps. The rank's log has the numbers. To take all, pass "
                "max_overhead=None, or with --auto-resume set SEAMARK_MAX_OVERHEAD=none"
            )

    def _take(
        self, step: int, capture: Capture, own: Vote, stable: Callable[[], Container[int]], *, may_plan: bool
    ) -> None:
        self.last_vote()
        self._copy = None
        began, processor_time = time.monotonic(), time.thread_time()
        state = capture() if self.has_room else None
        packed = None if state is None else Packed(state)
        if may_plan and self.has_room and self._needs_plan:
            self._plan(packed)
        publish, groups = None, len(nccl.groups())
        look = self._guard.look(step, accumulates=bool(own.accumulates)) if may_plan else None
        if packed is not None and self._room is not None and self.has_room:
            own = own._replace(needs_plan=not packed.keys() <= self._roles.keys())
            publish = self._copy_state(step, packed, stable() if self._overlaps else (), look)
        if look:
            look.release()
        self._last = began, time.thread_time() - processor_time
        own = own._replace(too_costly=self._allowance.is_used_up)
        is_bad = look is not None and self._guard.knows_of_bad(look)
        self._voting.start(lambda: self._vote(self._version(step), own, publish() if publish else None, look, groups))
        if is_bad:
            # So the script makes no step with these weights.
            self.last_vote()

    def _plan(self, packed: Packed | None) -> None:
        """Finds out which tensors are equal, and how many snapshots fit. This waits for all ranks."""
        # Ranks whose tensor has differed once never share it again, or each change would cost a snapshot.
        firsts = {key: role.first for key, role in self._roles.items()}
        own = packed and {key: (content_of(tensor), firsts.get(key)) for key, tensor in packed.large().items()}
        checksums = gather(own, self._group)
        if packed is None or None in checksums:
            return
        self._needs_plan = False
        self._roles = roles_of(self._rank, checksums, self._places)
        _, stored, mirrored = packed.arrange(self._roles)
        allowed = allowed_bytes(self._memory.used_bytes())
        need = Need(self._places[self._rank].host, allowed, stored, mirrored, self._most_slots)
        self._room = room = room_for(gather(need, self._group), self._receivers)
        self._is_short_of_memory = False
        if room.warning and self._rank == 0:
            tell_user(room.warning)
        self._mirroring.result()
        if not room.mirrors:
            self._kept = self._kept._replace(mirrored=None, sending=None)
        if not room.slots:
            # An older snapshot would be restored in place of the newer states on the disk.
            self._kept = Kept(writing=self._kept.writing)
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

    def _copy_state(
        self, step: int, packed: Packed, stable: Container[int], look: StateCheck | None
    ) -> Callable[[], int | None] | None:
        """Begins the copy. Returns a function that waits for it and gives `Vote.unequal`, or None if it has failed."""
        assert self._room is not None
        offsets, size, mirrored = packed.arrange(self._roles)
        kept = self._kept.versions()
        try:
            slot = self._slots.take(size, kept, self._room.slots)
        except OSError as error:
            log.warning("the snapshot of step %d is left out: %s", step, error)
            self._most_slots, self._is_short_of_memory = self._slots.count(kept), True
            return None
        if slot is None:
            if self._rank == 0:
                tell_user(
                    f"the hosts have memory for only {self._room.slots} snapshots of each rank, so some steps get none "
                    "while one is written to the disk or sent to another host. A fault then repeats several steps"
                )
            return None
        self._taken += 1
        # The snapshots 1, 2, 4, 8 and so on are checked.
        copy = Copy(packed.items(offsets, stable), slot, is_checked=self._taken & (self._taken - 1) == 0)
        numbers = packed.numbers_of(look.tensors) if look and self._guard.compares else {}
        packed.release()
        self._copy = copy
        groups = len(nccl.groups())

        def publish() -> int | None:
            try:
                contents = copy.contents()
                # Only now have the collectives before the snapshot ended.
                if (copy.is_overlapped or groups) and self._is_invalid(groups):
                    return None
                if look:
                    if not self._guard.may_keep(look):
                        return None
                    look.checksums = {name: contents[number].checksum for name, number in numbers.items()}
                entries = packed.entries(contents, offsets)
                slot.publish(
                    Description(self._version(step), self._rank, self._shards[self._rank], entries, size, mirrored)
                )
            except ChangedDuringCopy:
                self._overlaps = False
                tell_user(
                    "the script changes weights or the state of an optimizer outside of optimizer.step(), so the "
                    "training waits for each snapshot from now on"
                )
                return None
            except OSError:
                self._most_slots, self._is_short_of_memory = 0, True
                return None
            return balance(self._rank, self._roles, packed.checksums(contents))

        if copy.is_overlapped:
            return publish
        unequal = publish()
        return lambda: unequal

    # --- in the background ---------------------------------------------------------------------------------

    def _vote(self, version: Version, own: Vote, unequal: int | None, look: StateCheck | None, groups: int) -> Vote:
        is_sending = self._mirroring.is_busy
        not_sent = not is_sending and self._mirroring.result() is False
        if not_sent and self._most_slots > 2:
            self._most_slots, self._is_short_of_memory = 2, True
        own = own._replace(
            missing=unequal is None,
            unequal=unequal or 0,
            sending=is_sending,
            not_sent=not_sent,
            writing=self._disk is not None and self._disk.is_busy(),
            disk_is_due=self._disk is not None and self._disk.is_due(),
            needs_plan=own.needs_plan or self._is_short_of_memory,
        )
        vote = Vote(*totals(self._guard.vote(look, own) if look else own, self._group))
        if look and not self._guard.judge(
            look, vote, self._group, lambda: self._is_invalid(groups), drop=lambda: self._drop(version)
        ):
            vote = vote._replace(missing=world_size())
        if vote.missing:
            vote = vote._replace(unequal=0)
        self._needs_plan |= bool(vote.needs_plan or vote.unequal)
        before = self._kept
        self._kept = kept = before.after(vote, version, mirrors=bool(self._room and self._room.mirrors))
        if self._is_over():
            return vote
        if kept.confirmed == version and self._outlives:
            self._call.saved(version.step)
        if kept.sending == version and not vote.sending:
            self._begin_mirror(self._slots.having(version), kept.versions() - {version})
        if kept.writing == version and not vote.writing and self._disk:
            description = self._slots.having(version).description
            assert description is not None
            on_host = OnHost((slot for slots in slots_in(self._memory).values() for slot in slots), version)
            self._disk.begin(description, on_host, self._group)
        self._free_memory(has_written=bool(before.writing and not kept.writing))
        return vote

    def _drop(self, version: Version) -> None:
        if not self._is_over():
            self._slots.drop(version)

    def _begin_mirror(self, slot: SnapshotSlot, kept: set[Version]) -> None:
        receiver, senders = self._receivers[self._rank], self._senders
        self._mirroring.start(lambda: mirror.exchange(self._mirror_group, slot, receiver, senders, kept, self._is_over))

    def _free_memory(self, *, has_written: bool) -> None:
        if not self._outlives:
            self._kept = Kept(writing=self._kept.writing)
        kept = self._kept.versions()
        if has_written or not self.has_room:
            self._slots.shrink(kept, spare=int(self._outlives and self.has_room))
        for slots in self._of_others:
            slots.shrink(kept, spare=0)
        self._of_others = [slots for slots in self._of_others if slots.count(kept)]
