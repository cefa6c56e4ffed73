"""Chooses the state from which an edited script resumes, so that the verdict covers a whole step.

After SIGTERM or a crash, the newest state is followed by a part of a step at most. An edit that acts from the update on
would pass unseen. So the emergency checkpoint writer also saves the snapshot before that state.
"""

from __future__ import annotations

import math

from seamark._state.schema import Metadata
from seamark._storage.disk.reader import newest_step
from seamark._storage.disk.state_directory import StateDirectory
from seamark._storage.traces import DamagedTrace, RankTrace, last_whole_step, read_trace
from seamark._torch.group import world_size

LONGEST_REPEAT = 300.0
"""The seconds of training that a resume may repeat in order to judge an edit."""


def step_before_edit(directory: StateDirectory, newest: int, saved: Metadata) -> int | None:
    """Returns the saved step to resume from in place of ``newest``, whose metadata is ``saved``.

    Returns None if ``newest`` is followed by a whole recorded step, or if no recent state is.
    """
    try:
        trace = RankTrace.decode(read_trace(str(directory.path), 0))
    except (OSError, DamagedTrace):
        return None
    whole = last_whole_step(trace.records)
    if whole >= newest or (trace.run, trace.ranks) != (saved.get("trace"), world_size()):
        return None
    step = newest_step(directory, until=whole)
    origin, seconds = saved.get("progress", (0, math.inf))
    if step is None or (newest - step) * seconds > (newest - (origin or 0)) * LONGEST_REPEAT:
        return None
    return step
