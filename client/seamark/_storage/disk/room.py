"""Pure rules for how many of Seamark's checkpoints fit on a disk beside the script's own next save.

Seamark's checkpoints give way, the oldest first. The newest complete one is the exception, because the script may save
only its weights. It goes only for a save of the script that is large enough to hold the whole training state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

WHOLE_STATE = 0.75
"""The share of Seamark's checkpoint size from which a script's checkpoint is taken to include the optimizer."""


class DiskSpace(NamedTuple):
    """The space on the disk of a checkpoint directory, in bytes.

    Attributes:
        free: what is not used.
        older: the size of each checkpoint that is older than the newest complete one and not pinned, by step.
        newest: the size of the newest complete checkpoint; 0 if there is none.
        is_newest_fixed: whether that one must stay in any case, for instance because it is pinned.
        script: the size of the script's largest checkpoint on this disk; 0 if none is known.
    """

    free: float = 0
    older: Mapping[int, int] = {}
    newest: int = 0
    is_newest_fixed: bool = False
    script: int = 0

    @property
    def can_spare_newest(self) -> bool:
        """Whether the script's own checkpoint can stand in for the newest complete one."""
        return not self.is_newest_fixed and 0 < WHOLE_STATE * self.newest <= self.script


class Removal(NamedTuple):
    """The checkpoints to remove: the steps from `DiskSpace.older`, and perhaps the newest complete one."""

    older: list[int]
    newest: bool = False


class Plan(NamedTuple):
    """What to do for the next checkpoint.

    Attributes:
        kept: the number of checkpoints after the write. With 0, this one is not written.
        removal: what to remove before the write.
    """

    kept: int
    removal: Removal


def has_plenty(free: float, size: int, script: int) -> bool:
    """Returns whether a checkpoint of ``size`` bytes and the script's next save fit, with as much again to spare."""
    return free >= 2 * (size + max(size, script))


def plan_checkpoint(room: DiskSpace, size: int, wanted: int) -> Plan:
    """Decides how many checkpoints of ``size`` bytes to keep, up to ``wanted``.

    If possible, the script has room for its next save even while Seamark writes. That save is assumed to be at least as
    large as Seamark's, because many scripts save only at their end.
    """
    steps = sorted(room.older)
    total = room.free + sum(room.older.values()) + room.newest
    fitting = int((total - max(size, room.script)) // max(size, 1))
    if fitting >= 2:
        # One place is for the checkpoint that is being written.
        kept = min(wanted, fitting - 1)
        return Plan(kept, Removal(steps[: max(0, len(steps) + 1 - kept)]))
    if total - size < room.script:
        return Plan(0, removal_for_script(room, room.script))
    # The new checkpoint borrows the script's room until the one before it is removed.
    return Plan(1, Removal(steps))


def removal_for_script(room: DiskSpace, needed: int) -> Removal:
    """Chooses the checkpoints to remove so that the script can write ``needed`` bytes."""
    free, steps = room.free, []
    for step in sorted(room.older):
        if free < needed:
            free += room.older[step]
            steps.append(step)
    return Removal(steps, newest=free < needed <= free + room.newest and room.can_spare_newest)
