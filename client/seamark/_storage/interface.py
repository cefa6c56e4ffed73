"""What the memory and the disk both offer to the engine. ``test_storages.py`` runs the same tests on them.

Another place for checkpoints needs no new `Storage`: it takes over the work of ``disk/directory.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from seamark._state.schema import PackedState

Template = Callable[[], Mapping[str, Any]]
"""Returns the packed state of the new objects. It is only needed to divide a saved model in another way."""


class Found(NamedTuple):
    """A packed state, and where it is from, as in ``Call.state_source``."""

    step: int
    state: PackedState
    source: str


class Storage(Protocol):
    """The states of one training in one place. Each attempt makes a new one. All ranks call its methods together."""

    def read(self, template: Template) -> Found | None:
        """This rank's state in the newest step that is complete and undamaged for all ranks; None if there is none."""

    def write(self, step: int, state: PackedState) -> str:
        """Keeps this rank's state, and waits for all ranks. Returns why the step is not kept; empty if it is.

        The step before stays readable until this one is complete.
        """
