"""Finds the states and the lists that a run has stored, before the script has imported torch."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from seamark._auto.record import directory
from seamark._auto.sync.choice import lists_of_hosts
from seamark._auto.sync.lists import ListName, Moment, shelves_of
from seamark._base.environment import RESUME_STEP
from seamark._engine.whole_shares import steps_with_all_shares
from seamark._objects.locations import any_store, store_at
from seamark._objects.saves import ROLLBACK


def begun_moments(states: Sequence[str]) -> set[Moment]:
    """Returns the moments that have a state, or a part of one, given the state directory of each training loop."""
    return {(number, step) for number, state in enumerate(states) for step in directory.saved_steps(state)}


def complete_moments(states: Sequence[str]) -> set[Moment]:
    """Returns the moments that have all parts of a state. This reads no tensor, and so finds no damage in one."""
    return {(number, step) for number, state in enumerate(states) for step in _complete_steps(state)}


def wanted_moment(states: Sequence[str]) -> Moment | None:
    """Returns the moment to which ``--resume-step`` takes the run back; None unless that option still applies."""
    if RESUME_STEP not in os.environ:
        return None
    step = int(os.environ[RESUME_STEP])
    has_gone_back = ROLLBACK.format(step=step) in any_store(states[-1]).listing().objects
    return None if has_gone_back else (len(states) - 1, step)


def stored_lists(run: str, moment: Moment | None = None) -> dict[int, ListName | None]:
    """Returns the list of each host of the ``run``, or None for a host without one.

    Args:
        moment: the checkpoint whose lists are wanted. If it has none, the next ones stand in. None means the last.
    """
    names = {shelf.host: shelf.names() for shelf in shelves_of(run)}
    later = (name.moment for own in names.values() for name in own if moment and name.moment >= moment)
    return lists_of_hosts(names, min(later, default=None))


def _complete_steps(state: str) -> set[int]:
    begun = directory.saved_steps(state)
    if store_at(state):
        return begun
    # Only the parts themselves say how many there are, so one stands for all.
    markers = [*Path(state).glob("step_*.done"), *Path(state).glob("shard-*/step_*.done")]
    of_parts = {marker.stem for marker in markers if marker.with_suffix(".pt").exists()}
    return steps_with_all_shares(state) | {step for step in begun if f"step_{step:08d}" in of_parts}
