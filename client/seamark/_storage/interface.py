"""The interface that the memory and disk backends implement. ``test_storages.py`` runs the same tests on both.

To add a checkpoint destination, implement a ``StateDirectory`` or an ``ObjectStore`` rather than a new `Storage`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from seamark._state.schema import KEYS, PackedState
from seamark._state.state_dicts import copied

Template = Callable[[], Mapping[str, Any]]
"""Returns the packed state of the newly created objects. It is only needed to reshard a saved model."""


class Found(NamedTuple):
    """A restored packed state, with its step and its source (see ``Call.state_source``).

    Its tensors may be views of a staging buffer or a file, and are then valid only until the next write.
    """

    step: int
    state: PackedState
    source: str
    snapshot_ranks: int = 0
    """The world size at which the snapshot was taken; 0 if the state is not a snapshot."""
    is_emergency: bool = False
    """Whether it comes from an emergency checkpoint."""

    @property
    def is_snapshot(self) -> bool:
        """Whether the state is in snapshot format.

        A plain checkpoint has different entries, because it covers all ranks. A checkpoint directory may hold either.
        """
        return self.snapshot_ranks > 0

    def with_own_metadata(self) -> Found:
        """Returns this result with Seamark's small metadata entries copied, as the loop may keep them for an epoch."""
        # A file of another program may hold anything, which the entry explains.
        saved = self.state if isinstance(self.state, dict) else {}
        small = {key: copied(saved[key]) for key in KEYS.values() if key in saved and key != KEYS["gradients"]}
        return self._replace(state=saved | small) if small else self


class ParcelSender(Protocol):
    """Lets the script's files travel with the copies to other hosts, as *parcels* that this layer does not read.

    Attributes:
        packing_seconds: the CPU time of the last `pack`.
        lacks_parcel: whether that had to do without the files.
    """

    packing_seconds: float
    lacks_parcel: bool

    def pack(self, step: int) -> bytes:
        """Returns the parcel for the copy of ``step``; empty in a rank that does not send its host's files."""

    def keep(self, parcel: bytes) -> None:
        """Keeps another host's parcel, in place of its last one."""


class OutputSender(Protocol):
    """Stores the script's files with the checkpoints.

    Attributes:
        leads: whether this rank sends the files of its host.
    """

    leads: bool

    def send(self, step: int, is_cancelled: Callable[[], bool], *, hurries: bool = False) -> str:
        """Sends the files for the checkpoint of ``step``, and returns the error or an empty string.

        ``hurries`` is set at SIGTERM.
        """

    def meet(self, checkpoint: str, error: str, is_cancelled: Callable[[], bool], *, waits: bool) -> str:
        """Reports the result of `send`. With ``waits``, it waits for all hosts, and returns the error of any."""


class Storage(Protocol):
    """A backend that stores one run's states. Each attempt creates its own, and all methods are collective."""

    def read(self, template: Template) -> Found | None:
        """Returns this rank's state from the latest step that is complete and intact for all ranks, or None."""

    def write(self, step: int, state: PackedState) -> str:
        """Stores this rank's state and waits for all ranks. Returns an error message, or an empty string.

        The step before stays readable until this one is complete.
        """
