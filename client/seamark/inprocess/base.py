"""The base class of NVRx-style wrapper components. A plain function also works as a component."""

from __future__ import annotations

from abc import ABC, abstractmethod

from seamark.inprocess.state import State


class Component(ABC):
    """A wrapper component: a callable that takes a ``State`` and may keep data between calls."""

    @abstractmethod
    def __call__(self, state: State) -> State | None:
        """Runs the component and returns the state for the next component of a ``Compose``."""
