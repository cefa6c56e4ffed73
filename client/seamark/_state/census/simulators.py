"""Finds the environments for reinforcement learning whose state is in compiled code or in another process.

Only a replay gives them their state. After any other resume they begin new episodes, as with another seed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from seamark._state.variables import kinds
from seamark._state.variables.baseline import Node

MOST_WRAPPERS = 32


def is_simulator(node: Node) -> bool:
    """Whether ``node`` is a compiled object or pipe that is an environment or at most two levels inside one."""
    owners = filter(None, (node, node.parent, node.parent and node.parent.parent))
    return any(kinds.is_environment(type(owner.get())) for owner in owners) and _is_native(node.get())


def simulators_among(things: Iterable[Any]) -> list[str]:
    """Returns the class names of the simulators among objects that the baseline may lack, or inside of them."""
    environments = [thing for thing in things if kinds.is_environment(type(thing))]
    names = []
    for environment in environments:
        members = list(kinds.attributes_of(environment).values())
        firsts = [member[0] for member in members if type(member) in (list, tuple) and member]
        if any(map(_is_native, [environment, *members, *firsts])):
            names.append(type(environment).__name__)
        inner = [member for member in members if kinds.is_environment(type(member))]
        environments += inner[: max(MOST_WRAPPERS - len(environments), 0)]
    return names


def _is_native(thing: Any) -> bool:
    return type(thing) not in kinds.SCALARS and (kinds.is_compiled(thing) or kinds.is_input(thing))
