"""The object store interface, which buckets and mounted buckets implement."""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from typing import NamedTuple

from seamark._base.aborts import BucketAbort
from seamark._base.exceptions import RestartAbort


class StoreError(OSError):
    """A storage request failed, so the state of the objects is unknown. The message gives the location and cause."""


class BucketUnreachableError(StoreError):
    """A storage request failed in an outage, so a later job may succeed without any change."""


class OutageText(str):
    """The message of a `BucketUnreachableError`, for code that hands errors to other threads and ranks as texts."""

    __slots__ = ()


def is_unreachable(error: BaseException | str) -> bool:
    """Whether ``error``, or the result of `text_of`, comes from an outage of a bucket."""
    return isinstance(error, BucketUnreachableError | BucketAbort | OutageText)


def text_of(error: BaseException) -> str:
    """Returns the message of ``error``, in a form that `is_unreachable` still recognizes."""
    text = str(error) or repr(error)
    return OutageText(text) if is_unreachable(error) else text


def abort_after(error: BaseException | str, reason: str, kind: type[RestartAbort] = RestartAbort) -> RestartAbort:
    """Returns the exception that ends the job after ``error``. It is of this ``kind``, except after an outage."""
    return BucketAbort(reason) if is_unreachable(error) else kind(reason)


class Listing(NamedTuple):
    """The contents of a folder: the Unix time of each object by its name, and the folders in it."""

    objects: dict[str, float]
    folders: list[str]


class ObjectStore(abc.ABC):
    """Reads and writes the objects under a URL or a path.

    A missing object raises FileNotFoundError, and any other failure raises `StoreError`. Methods that start a transfer
    return a function that waits for it, so one thread can have several transfers in flight.

    Args:
        location: the URL or the path.
        patience: seconds for which a request is retried while the service is unavailable or busy. By default, this is
            the user's setting, and the user is told about the wait.

    Attributes:
        is_cancelled: if it returns True, a wait ends with an error.
    """

    def __init__(self, location: str, patience: float | None = None) -> None:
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
        """Starts writing an object, and returns a function that waits for the write.

        ``pieces`` may be modified once this method returns. With ``only_new``, an existing key raises FileExistsError.
        """

    @abc.abstractmethod
    def begin_get(self, key: str, into: memoryview | None = None) -> Callable[[], bytearray | memoryview]:
        """Starts reading an object, and returns a function that waits for the data.

        The data is read into ``into`` if the sizes match.
        """

    @abc.abstractmethod
    def delete(self, keys: Sequence[str]) -> None:
        """Deletes the objects at ``keys``, ignoring missing ones."""

    def put(self, key: str, data: bytes = b"", *, only_new: bool = False) -> None:
        """Writes a small object."""
        self.begin_put(key, [data], only_new=only_new)()

    def get(self, key: str) -> bytes:
        """Reads a small object."""
        return bytes(self.begin_get(key)())

    def delete_folder(self, folder: str = "") -> None:
        """Deletes a folder recursively. Top-level objects are deleted first, so that no manifest outlives its data."""
        found, prefix = self.listing(folder), folder and f"{folder}/"
        self.delete([prefix + name for name in found.objects])
        for inner in found.folders:
            self.delete_folder(prefix + inner)
