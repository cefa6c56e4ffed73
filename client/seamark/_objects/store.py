"""What a bucket and a mount both offer."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import NamedTuple

PATIENCE = 120.0
"""Seconds for which a request is repeated while the service is away or busy."""


class StoreError(OSError):
    """A request has failed, so nothing is known about the objects. The text names the place and the cause."""


class Listing(NamedTuple):
    """The contents of a folder: the Unix time of each object by its name, and the folders in it."""

    objects: dict[str, float]
    folders: list[str]


class ObjectStore(abc.ABC):
    """The objects below a URL or a path. A missing one raises FileNotFoundError, and any other failure `StoreError`.

    The methods that begin a transfer return the function that waits for it, so one thread can have several under way.

    Attributes:
        is_cancelled: if it returns True, a wait ends with an error.
    """

    def __init__(self, location: str, patience: float = PATIENCE) -> None:
        self.location, self.patience = location, patience
        self.is_cancelled: Callable[[], bool] = bool

    @property
    def has_write_back_cache(self) -> bool:
        """Whether a finished write may not have reached the bucket yet."""
        return False

    @property
    def doubt(self) -> str:
        """Why a finished write must not be reported as saved; empty if it may."""
        text = f"it is in the write-back cache of {self.location}, which may or may not have uploaded it"
        return text if self.has_write_back_cache else ""

    @abc.abstractmethod
    def listing(self, folder: str = "") -> Listing:
        """The contents of a folder; empty if there is no such folder."""

    @abc.abstractmethod
    def begin_put(
        self, key: str, pieces: Sequence[bytes | memoryview], *, only_new: bool = False
    ) -> Callable[[], object]:
        """The pieces may change once this has returned. With ``only_new``, an existing key raises FileExistsError."""

    @abc.abstractmethod
    def begin_get(self, key: str, into: memoryview | None = None) -> Callable[[], bytearray | memoryview]:
        """The result is ``into`` if the object has that size."""

    @abc.abstractmethod
    def delete(self, keys: Sequence[str]) -> None:
        """Deletes those of the objects that exist."""

    def put(self, key: str, data: bytes = b"", *, only_new: bool = False) -> None:
        """Writes a small object."""
        self.begin_put(key, [data], only_new=only_new)()

    def get(self, key: str) -> bytes:
        """Reads a small object."""
        return bytes(self.begin_get(key)())

    def delete_folder(self, folder: str = "") -> None:
        """Deletes all below a folder. Its own objects go first, so that no manifest outlives its data."""
        found, prefix = self.listing(folder), folder and f"{folder}/"
        self.delete([prefix + name for name in found.objects])
        for inner in found.folders:
            self.delete_folder(prefix + inner)
