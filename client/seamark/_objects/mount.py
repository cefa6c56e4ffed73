"""Access to a bucket that is mounted as a file system, or to a copy of a bucket on a disk."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from seamark._base.files import fsync
from seamark._objects.outages import unreachable
from seamark._objects.store import BucketUnreachableError, Listing, ObjectStore, StoreError

DRIVERS = re.compile("rclone|gcsfuse|s3fs|goofys|geesefs|blobfuse|mountpoint-s3")
CACHING_DRIVERS = ("rclone", "geesefs")
"""The drivers that may have a write-back cache. The others have uploaded a file by the time ``close`` returns."""
OUTAGE_ERRORS = (errno.EIO, errno.ENOTCONN, errno.ETIMEDOUT, errno.ECONNABORTED, errno.ECONNREFUSED)
"""How a mount fails if its service does not answer, or if its driver has died."""
MANIFEST = re.compile(r"\.json|^list-")
"""Matches the names of the small files that publish others. Each is empty from its creation until its only write."""


def driver_of(path: str, mounts: str) -> str:
    """The program that has mounted a bucket at a real path, given /proc/self/mounts; empty for other file systems."""
    found, longest = "", -1
    for source, place, kind, *_ in (line.split(" ") for line in mounts.splitlines()):
        place = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), place).rstrip("/")
        if f"{path}/".startswith(f"{place}/") and len(place) >= longest:
            driver = DRIVERS.search(source if kind == "fuse" else kind)
            found, longest = driver[0] if driver else "", len(place)
    return found


def driver_at(path: str) -> str:
    """Returns the driver that has mounted a bucket at ``path`` on this host; empty for other file systems."""
    with contextlib.suppress(OSError):
        return driver_of(os.path.realpath(path), os.fsdecode(Path("/proc/self/mounts").read_bytes()))
    return ""


class Mount(ObjectStore):
    """An object store on a mounted bucket. Each file is written once and sequentially, which every driver supports."""

    @functools.cached_property
    def has_write_back_cache(self) -> bool:
        if driver_at(self.location) not in CACHING_DRIVERS:
            return False
        # Only a driver with a cache can overwrite what it was given.
        path = Path(self.location, f"probe-{secrets.token_hex(8)}")
        try:
            with contextlib.suppress(OSError), path.open("w+b", buffering=0) as file:
                file.write(b"ab")
                return os.pwrite(file.fileno(), b"c", 0) == 1
        finally:
            with contextlib.suppress(OSError):
                path.unlink()
        return False

    def listing(self, folder: str = "") -> Listing:
        found = Listing({}, [])
        with self._explained("list"), contextlib.suppress(FileNotFoundError):
            for entry in list(os.scandir(Path(self.location, folder))):
                with contextlib.suppress(FileNotFoundError):
                    if entry.is_dir(follow_symlinks=False):
                        found.folders.append(entry.name)
                    elif (status := entry.stat()).st_size or not MANIFEST.search(entry.name):
                        found.objects[entry.name] = status.st_mtime
        return found

    def begin_put(
        self, key: str, pieces: Sequence[bytes | memoryview], *, only_new: bool = False
    ) -> Callable[[], object]:
        path = Path(self.location, key)
        with self._explained("write to"):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("xb" if only_new else "wb") as file:
                file.writelines(pieces)
                file.flush()
                try:
                    os.fsync(file.fileno())
                except OSError as error:
                    if error.errno not in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
                        raise
        with contextlib.suppress(OSError):
            fsync(path.parent)
        return bool

    def begin_get(self, key: str, into: memoryview | None = None) -> Callable[[], bytearray | memoryview]:
        def read() -> bytearray | memoryview:
            with self._explained("read"), Path(self.location, key).open("rb") as file:
                if into is not None and os.fstat(file.fileno()).st_size == len(into):
                    return into[: file.readinto(into)]
                return bytearray(file.read())

        return read

    def delete(self, keys: Sequence[str]) -> None:
        with self._explained("delete in"):
            for key in keys:
                Path(self.location, key).unlink(missing_ok=True)

    def delete_folder(self, folder: str = "") -> None:
        super().delete_folder(folder)
        path = Path(self.location, folder)
        with contextlib.suppress(OSError):
            # The listing lacks the manifests that a killed writer has left empty.
            for name in filter(MANIFEST.search, os.listdir(path)):
                if not (path / name).stat().st_size:
                    (path / name).unlink()
            path.rmdir()

    @contextlib.contextmanager
    def _explained(self, action: str) -> Iterator[None]:
        try:
            yield
        except (FileNotFoundError, FileExistsError):
            raise
        except OSError as error:
            cause = str(error.strerror or error)
            if error.errno in OUTAGE_ERRORS and driver_at(self.location):
                raise BucketUnreachableError(f"can't {action} {self.location}: {unreachable(cause)}") from error
            raise StoreError(f"can't {action} {self.location}: {cause}") from error
