"""Hands out a rank's staging buffers, and gives them back to the script when the host runs short of memory."""

from __future__ import annotations

import contextlib
import errno
import logging
import threading
import weakref
from collections.abc import Callable, Iterator

import torch

from seamark._failures.cuda import is_out_of_memory
from seamark._storage.memory.budget import NO_MEMORY, SHORT, MemoryBudget, seconds_to_next_look
from seamark._storage.memory.packing import Arrangement
from seamark._storage.memory.retention import Kept
from seamark._storage.memory.sizing import Sizing
from seamark._storage.memory.slots import Slots, SnapshotSlot
from seamark._storage.save_order import SaveNotes
from seamark._torch.gpu import allow_calls_during_capture
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import tell_user

log = logging.getLogger("seamark.snapshots")


class Staging:
    """Decides who may use a rank's buffers: the next copy and its vote, or the thread that watches the free memory.

    That thread is needed because a script's peak often comes in a long evaluation, during which the ranks don't vote.

    Args:
        notes: tells the emergency checkpoint writer of a snapshot that is gone.
        is_over: whether a failure has given the buffers to a new attempt.

    Attributes:
        needs_vote: whether a buffer was given back, which the other ranks don't know yet.
    """

    def __init__(
        self, slots: Slots, sizing: Sizing, budget: MemoryBudget, notes: SaveNotes, is_over: Callable[[], bool]
    ) -> None:
        self._notes = notes
        self._slots, self._sizing, self._budget, self._is_over = slots, sizing, budget, is_over
        self._kept, self._lock = Kept(), threading.Lock()
        self._is_in_use = self._is_lent = self._has_dropped = self._is_watched = self.needs_vote = False
        if not budget.concession.pins:
            slots.stop_pinning()

    def take(self, arrangement: Arrangement, kept: Kept, *, waits: bool) -> SnapshotSlot | None:
        """Returns a cleared buffer for the next snapshot, if one is free or can be spared. See `Slots.take`."""
        slots, sizing = self._slots, self._sizing
        with self._lock:
            self._kept, self._is_in_use, self._is_lent = kept, True, False
        if not sizing.fits:
            return None
        versions, most, slots.gpu = kept.versions(), sizing.slots, arrangement.gpu
        size = sizing.size
        if arrangement.is_large:
            # Later snapshots may be smaller, so an early one gets only the buffer that it needs.
            slots.make_ahead(size, versions, min(slots.count(versions) + 1, most) if sizing.is_first else most)
        if slots.count(versions) >= most:
            versions -= {kept.spare(most)}
        with self._noting_loss():
            # A state that keeps growing could outgrow each buffer before that is ready.
            return slots.take(size, versions, most, waits=waits or sizing.keeps_growing)

    @contextlib.contextmanager
    def skipping_without_memory(self, step: int) -> Iterator[None]:
        """Ends the block if an allocation in it fails, and lowers the budget if that was in host memory."""
        try:
            yield
        except (OSError, MemoryError, RuntimeError) as error:
            if not (isinstance(error, OSError) or is_out_of_memory(error)):
                raise
            log.warning("the snapshot of step %d is skipped: %s", step, error)
            if getattr(error, "errno", None) != errno.ECANCELED and not isinstance(error, torch.OutOfMemoryError):
                self._sizing.give_way(self._slots.count_ready(self._sizing.size, self._kept.versions()), NO_MEMORY)

    def begin_vote(self) -> bool:
        """Returns ``Vote.dropped``. Until `end_vote`, only the vote decides about the snapshots."""
        with self._lock:
            self._is_in_use, has_dropped, self._has_dropped = True, self._has_dropped, False
            self.needs_vote = False
        return has_dropped

    def end_vote(self, kept: Kept, *, watches: bool) -> None:
        """Frees the buffers that exceed the room. With ``watches``, the free memory is watched from now on."""
        with self._lock:
            if self._sizing.room:
                self._slots.shrink(kept.versions(), self._sizing.room.slots)
            self._give_pins_back()
            self._kept, self._is_in_use = kept, False
        if watches and not self._is_watched:
            self._is_watched = True
            weakref.finalize(self, (has_ended := threading.Event()).set)
            arguments = weakref.proxy(self), self._budget, has_ended
            threading.Thread(target=_watch, args=arguments, name="seamark-memory", daemon=True).start()

    def lend(self) -> bool:
        """Keeps the newest snapshot until the next one begins. Returns False if it is gone already."""
        with self._lock:
            self._is_lent = not self._has_dropped
            return self._is_lent

    def has_no_free_buffer(self) -> bool:
        """Returns whether `give_back` would free the newest snapshot."""
        with self._lock:
            is_idle = not (self._is_in_use or self._is_lent or self._is_over() or self._kept.spare(1) is None)
            return is_idle and 0 < self._slots.count_allocated() == self._slots.count(self._kept.versions())

    def give_back(self) -> None:
        """Frees one buffer, unless they are in use. The newest snapshot goes last."""
        with self._lock:
            versions, before = self._kept.versions(), self._slots.count_allocated()
            if not before or self._is_in_use or self._is_over():
                return
            if self._slots.count(versions) == before and not self._is_lent:
                versions -= {self._kept.spare(1)}
            with self._noting_loss():
                self._slots.shrink(versions, before - 1)
            self._sizing.give_way(before - 1, SHORT)
            self.needs_vote = True
        STEPS.wake()

    @contextlib.contextmanager
    def _noting_loss(self) -> Iterator[None]:
        """Has the next vote tell the other ranks if the block clears the snapshot ``Kept.confirmed``."""
        newest = [*filter(None, [self._kept.confirmed])]
        had = self._slots.count(newest)
        try:
            yield
        finally:
            if self._slots.count(newest) < had:
                self._has_dropped = True
                self._notes.dropped(newest[0])

    def _give_pins_back(self) -> None:
        """Unpins the buffers if CUDA has refused any rank of this host, because its limit may be one for all."""
        slots = self._slots
        if slots.pin_refusal and self._budget.concession.pins:
            with contextlib.suppress(OSError):
                self._budget.stop_pinning()
            tell_user(
                f"CUDA can't pin the memory of the snapshots beside the script's ({slots.pin_refusal}), so Seamark "
                "leaves all pinned memory to the script, and training waits for each copy to finish"
            )
        if slots.pin_refusal or (slots.gpu and not slots.are_being_made and not self._budget.concession.pins):
            slots.stop_pinning()


def _watch(staging: Staging, budget: MemoryBudget, has_ended: threading.Event) -> None:
    allow_calls_during_capture()
    margin = 0.0
    with contextlib.suppress(OSError, ReferenceError):
        while not has_ended.wait(seconds_to_next_look(margin)):
            budget.kills.look(STEPS.ended)
            if (margin := budget.margin()) < 0 and staging.has_no_free_buffer():
                budget.save_snapshots()
                margin = budget.margin()
            if margin < 0:
                staging.give_back()
