"""What the memory and the disk both offer to the engine. ``test_storages.py`` runs the same tests on them.

Another place for checkpoints needs no new `Storage`: it is a ``StateDirectory`` or an ``ObjectStore``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from seamark._state.schema import KEYS, PackedState
from seamark._state.state_dicts import copied

Template = Callable[[], Mapping[str, Any]]
"""Returns the packed state of the new objects. It is only needed to divide a saved model in another way."""


class Found(NamedTuple):
    """A packed state, and where it is from, as in ``Call.state_source``.

    Its tensors may be views of a slot or a file, which are only good until the next write.
    """

    step: int
    state: PackedState
    source: str
    snapshot_ranks: int = 0
    """The number of ranks that have taken the snapshot; 0 if the state is none."""

    @property
    def is_snapshot(self) -> bool:
        """A checkpoint has other entries, because it is of all ranks. The disk may have either."""
        return self.snapshot_ranks > 0

    def with_own_metadata(self) -> Found:
        """Returns this result with Seamark's small metadata entries copied, as the loop may keep them for an epoch."""
        # A file of another program may hold anything, which the entry explains.
        saved = self.state if isinstance(self.state, dict) else {}
        small = {key: copied(saved[key]) for key in KEYS.values() if key in saved and key != KEYS["gradients"]}
        return self._replace(state=saved | small) if small else self


class Storage(Protocol):
    """The states of one training in one place. Each attempt makes a new one. All ranks call its methods together."""

    def read(self, template: Template) -> Found | None:
        """This rank's state in the newest step that is complete and undamaged for all ranks; None if there is none."""

    def write(self, step: int, state: PackedState) -> str:
        """Keeps this rank's state, and waits for all ranks. Returns why the step is not kept; empty if it is.

        The step before stays readable until this one is complete.
        """
