"""Collects what this process knows against a resume: losses and obstacles. Any thread may call its functions.

A loss changes the training even if the repeated steps don't show it. A variable without its saved value may be
harmless, and belongs to ``SUSPECTS`` instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

from seamark._base.ladder import Obstacle

_lost: list[str] = []
_obstacles: list[Obstacle] = []
_listener: Callable[[], Callable[[Obstacle], None] | None] | None = None


def note_lost(what: str) -> None:
    """Notes that the resume in progress has lost ``what``, a noun phrase such as "the position of the loader of X"."""
    if what not in _lost:
        _lost.append(what)


def known_losses() -> tuple[str, ...]:
    """Returns what the latest resume has lost."""
    return tuple(_lost)


def forget_losses() -> None:
    """Empties the list of losses, before a resume begins."""
    _lost.clear()


def note_obstacle(obstacle: Obstacle) -> None:
    """Notes what a later resume of the training in progress would lack. One rank is enough, and repeats are free."""
    if obstacle not in _obstacles:
        _obstacles.append(obstacle)
        if _listener and (listener := _listener()):
            listener(obstacle)


def listen_to_obstacles(method: Callable[[Obstacle], None]) -> None:
    """Calls ``method`` with each obstacle until `forget_obstacles`, also with the known ones. It is held weakly."""
    global _listener
    if _listener is None or _listener() != method:
        _listener = weakref.WeakMethod(method)
        for obstacle in known_obstacles():
            method(obstacle)


def known_obstacles() -> tuple[Obstacle, ...]:
    """Returns the obstacles of the training in progress."""
    return tuple(_obstacles)


def forget_obstacles() -> None:
    """Empties the list of obstacles, after a training has ended."""
    global _listener
    _listener = None
    _obstacles.clear()
