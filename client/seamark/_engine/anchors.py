"""Decides when a snapshot becomes the run's *anchor*: a state from the start of an epoch that stays on the disk.

A resume from the anchor fast-forwards no loader, and continues nothing that the epoch has begun. An anchor from an
earlier epoch is as right as the latest, so anchors are only as frequent as checkpoints, until a resume needs one.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import Any

from seamark._base.allowance import Allowance
from seamark._base.ladder import Rung
from seamark._engine.pacing import NEVER, Pacing
from seamark._state.known_losses import known_obstacles
from seamark._storage.disk.anchor_storage import AnchorStorage
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.interface import Found, Template
from seamark._storage.memory.index import SnapshotView
from seamark._storage.memory.retention import Vote
from seamark._torch.group import own_rank, world_size

BLOCKED_SHARE, MOST_BLOCKED = 0.005, 0.5
"""The share of the time, and the seconds at once, for which snapshots that are taken for an anchor may block."""
WRITING_SHARE, MOST_WRITING = 0.1, 2.0
"""The share of the time, and the seconds at once, for which anchors may be written in the background."""


class Anchors:
    """The anchors of one run during one attempt.

    Args:
        disk: the run's checkpoints. Without any, there are no anchors.
        pacing: has the interval of the checkpoints, and the cost of a snapshot.

    Attributes:
        steps: the steps of the last two anchors that this attempt has found or begun to write.
        is_needed: whether a resume will go back to the anchor, even if no obstacle says so. Each epoch then gets one.
        planned_step: the step at which all ranks take a snapshot, because it may begin an epoch.
    """

    def __init__(self, disk: DiskStorage | None, pacing: Pacing) -> None:
        self._disk = disk
        self._pacing = pacing
        self.steps: tuple[int, ...] = ()
        self.is_needed = False
        self.planned_step = NEVER
        self._epoch_step = 0
        self._next_epoch = 0
        """The step at which the next epoch is expected. A loop that ends with ``break`` does not announce it."""
        self._has_epochs = False
        self._written_at = now = time.monotonic()
        self._blocking = Allowance(BLOCKED_SHARE, MOST_BLOCKED, now)
        self._writing = Allowance(WRITING_SHARE, MOST_WRITING, now)

    @property
    def step(self) -> int | None:
        """The step of the newest anchor that this attempt has found or begun to write."""
        return self.steps[-1] if self.steps else None

    @functools.cached_property
    def _storage(self) -> AnchorStorage:
        assert self._disk is not None
        return self._disk.beside(AnchorStorage)

    # --- a resume ------------------------------------------------------------------------------------------

    def find(self, until: int) -> int | None:
        """Returns the step of the anchor, or None if there is none up to step ``until``. Call it on all ranks."""
        step = self._storage.find(until) if self._disk else None
        self.steps = () if step is None else (step,)
        return step

    def read(self, template: Template, step: int) -> Found | None:
        """Returns this rank's state from the anchor of ``step``, or None if it can't be read. Call it on all ranks."""
        return self._storage.read_step(template, step)

    # --- in the training loop ------------------------------------------------------------------------------

    def expect_epochs(self) -> None:
        """Notes that the loop has epochs, although none may have begun in this attempt."""
        self._has_epochs = True

    def note_epoch(self, step: int) -> None:
        """Notes that ``step`` is the first of an epoch."""
        if step > self._epoch_step:
            self._next_epoch = 2 * step - self._epoch_step
            self._epoch_step = step

    def announce_epoch(self, step: int) -> None:
        """Notes that ``step`` will probably be the first of an epoch. Call it before the vote on the end of a loop."""
        self._next_epoch = step

    def begins_epoch(self, step: int) -> bool:
        """Returns whether ``step`` is the first of an epoch other than the run's first."""
        return 0 < step == self._epoch_step

    def vote(self, step: int, own: Vote) -> Vote:
        """Returns this rank's vote before ``step``, with the fields for the anchor."""
        if step == self.planned_step and not own.loop_ends:
            self._blocking.charge(self._pacing.cost, time.monotonic())
        next_epoch = 0 if own_rank() else self._next_epoch
        begins_epoch = self.begins_epoch(step) and not own.loop_ends
        return own._replace(wants_anchor=self._is_due(), begins_epoch=begins_epoch, next_epoch=next_epoch)

    def _is_due(self) -> bool:
        now = time.monotonic()
        if not (self._disk and self._has_epochs and self._blocking.has_time(now) and self._writing.has_time(now)):
            return False
        if self.is_needed or any(obstacle.rung is Rung.ANCHOR for obstacle in known_obstacles()):
            return True
        return now - self._written_at >= self._pacing.host_plan.save_every

    # --- in the thread of the votes ------------------------------------------------------------------------

    def is_saved_by(self, vote: Vote) -> bool:
        """Returns whether the summed ``vote`` makes its snapshot the anchor."""
        return bool(vote.wants_anchor) and vote.begins_epoch == world_size()

    def follow(self, step: int, vote: Vote) -> None:
        """Sets `planned_step` from the summed votes."""
        following = step if vote.loop_ends else step + 1
        self.planned_step = vote.next_epoch if vote.wants_anchor and vote.next_epoch >= following else NEVER

    def prepare(self, step: int, snapshot: SnapshotView, size: int, group: Any) -> Callable[[], None] | None:
        """Returns the function that writes a snapshot of ``size`` bytes as the anchor. Call it on all ranks."""
        self._written_at = time.monotonic()
        write = self._storage.prepare_anchor(step, snapshot, size, group)
        if write is None:
            return None
        self.steps = (*self.steps[-1:], step)

        def timed_write() -> None:
            began = time.monotonic()
            write()
            self._written_at = time.monotonic()
            self._writing.charge(self._written_at - began, self._written_at)

        return timed_write
