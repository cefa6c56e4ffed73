"""Follows the references between the nodes of saved variables. ``writer`` documents their format."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any


def reachable(nodes: Sequence[Any], values: Iterable[Any]) -> set[int]:
    """Returns the numbers of the nodes to which ``values`` lead."""
    found, waiting = set[int](), list(values)
    while waiting:
        value = waiting.pop()
        if type(value) is tuple and len(value) == 2 and value[0] == "new" and type(value[1]) is int:
            if value[1] not in found and value[1] < len(nodes):
                found.add(value[1])
                waiting.append(nodes[value[1]])
        elif isinstance(value, tuple | list | dict):
            waiting.extend(value.values() if isinstance(value, dict) else value)
    return found


def column_in(nodes: Sequence[Any], values: Sequence[Any]) -> Any:
    """Returns the column that stands in the place of a long container's keys or values, or None if there is none."""
    is_new = len(values) == 1 and type(values[0]) is tuple and values[0][0] == "new"
    return values[0] if is_new and nodes[values[0][1]][0] == "column" else None


def has_weights(nodes: Sequence[Any], values: Iterable[Any]) -> bool:
    """Whether ``values`` lead to a trainable tensor."""
    return any(nodes[number][0] == "tensor" and nodes[number][4] for number in reachable(nodes, values))
