"""Combines several components of the wrapper into one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class Compose[V]:
    """Calls several components, the last one first, and passes the result of each to the next (as in NVRx).

    A component that returns None leaves the value as it is.

    Args:
        components: functions of one argument: a ``State``, or ``Ranks`` for a rank assignment.

    Raises:
        TypeError: one of them can't be called.
    """

    def __init__(self, *components: Callable[[V], V | None]) -> None:
        for component in components:
            if not callable(component):
                raise TypeError(f"Compose takes functions of one argument, not {component!r}")
        self.components = components

    def __call__(self, value: V) -> V:
        """Applies the components to ``value`` from last to first, and returns the result."""
        for component in reversed(self.components):
            result = component(value)
            value = value if result is None else result
        return value


def parts_of(component: Any) -> list[Any]:
    """Flattens a possibly nested ``Compose`` into a list of components, in call order."""
    if isinstance(component, Compose):
        return [part for inner in reversed(component.components) for part in parts_of(inner)]
    return [component]


def component(name: str, given: Any) -> Any:
    """Validates and returns the component given as the wrapper's argument ``name``, which may be None.

    A 1-tuple stands for its element, because NVRx's documentation writes components like that.

    Raises:
        TypeError: the component is not callable.
    """
    if isinstance(given, tuple) and len(given) == 1:
        given = given[0]
    if given is not None and not callable(given):
        raise TypeError(f"Wrapper({name}=...) takes a function, a component or a Compose of them, not {given!r}")
    return given
