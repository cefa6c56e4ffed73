"""Finds out whether the code before an inner loop reads state that a resume can't give back to it.

A resume runs that code again with its first weights and small values. All other state is that of the snapshot, or of
the setup. If the code may read any of it, only a state from the start of the epoch is right.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

import torch

from seamark._auto.loops.rewriting import Site
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.variables import scopes
from seamark._state.variables.kinds import attributes_of, restarts_at_iter
from seamark._state.variables.reach import Readings


def check_top(
    site: Site, inner: Iterable[Site], omitted: Mapping[int, str], is_old: Callable[[object], object]
) -> bool:
    """Notes an obstacle and returns False if the running iteration of a loop may have read state that is not kept.

    Args:
        site: the loop.
        inner: the training loops inside of it, whose steps don't count.
        omitted: the names of the objects that the small values from the start of the iteration lack, by their ids.
        is_old: returns whether the setup has made an object.
    """
    steps = [(each.file, each.lines) for each in inner]
    reach = Readings(lambda file, line: not any(file == own and line in lines for own, lines in steps), is_old)
    for code, present, lines in scopes.code_since(site.file, site.lines):
        reach.add(code, present, lines)
    # Any other way to take the items of such a loader begins a new pass.
    read = {number for number, thing in reach.read.items() if reach.calls_next or not restarts_at_iter(thing)}
    names = [name for number, name in omitted.items() if number in read]
    names += _optimizers_in(reach)
    if names:
        cause = f"{min(names)} as it was at the top of the loop at {site}"
        note_obstacle(Obstacle(cause, Rung.ANCHOR, is_certain=False))
    return not names


def _optimizers_in(reach: Readings) -> Iterator[str]:
    """Names the optimizers whose state is read."""
    # A state_dict() also serves to read the rate, or to save a checkpoint, which a resume does not write again.
    has_key = any(steps[0] == ("state",) for steps in reach.loose)
    opened = {id(owner) for owner, name in reach.methods if name == "state_dict" and has_key}
    is_guessed = _may_name_state_of_optimizer(reach)
    for number, thing in reach.read.items():
        state = vars(thing).get("state") if issubclass(type(thing), torch.optim.Optimizer) else None
        if state and (is_guessed or id(state) in reach.read or number in opened):
            yield f"the state of {type(thing).__name__}"


def _may_name_state_of_optimizer(reach: Readings) -> bool:
    """Whether the code reads the ``state`` of an unknown object as a dict, or no other object has such an attribute."""
    uses = [steps[1:] for steps in reach.loose if steps[0] == "state"]
    if any(use and use[0] in ("get", "items", "values") for use in uses):
        return True
    others = (thing for thing in reach.read.values() if not issubclass(type(thing), torch.optim.Optimizer))
    return bool(uses) and not any("state" in attributes_of(thing) for thing in others)
