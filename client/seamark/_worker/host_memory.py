"""The memory of a job on one host, which outlives its workers.

It is one sparse file in memory (a memfd), which the keeper holds and each worker inherits. So it does not count against
``/dev/shm``, and the kernel frees it when the last process of the job has ended.

The file is divided into windows of equal size, of which only the written pages take memory. The first window lists the
names of the others. Each of these is an `Area`: a header that is replaced as a whole, and room for bulk data.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import itertools
import mmap
import os
import secrets
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from seamark._base.environment import MEMORY_FD
from seamark._base.system_calls import memfd_create

MEMFD_NAME = "seamark-memory"
SAVE_ORDER = "save order "
"""An area whose name begins so tells the keeper that the memory needs a last save."""

_WINDOW = 1 << 41
_DATA = _WINDOW // 2
_HEADERS = (0, _DATA // 2)
"""A header is written to these two places in turn, so that a kill in the middle leaves the one before."""
_PREAMBLE = struct.Struct("=QQQ")
"""How many headers were written so far, and the length and the checksum of this one."""
_NAME_BYTES = 64
_FREE_PAGES = 3
"""The mode of fallocate(2) that punches a hole and keeps the size."""

_MADV_POPULATE_WRITE = 23
_F_OFD_GETLK, _F_OFD_SETLKW = 36, 38
_LOCK = struct.Struct("hhqqi4x")

# Unlike the methods of mmap, these let other threads of Python run.
_libc = ctypes.CDLL(None, use_errno=True)
_madvise, _fallocate = _libc.madvise, _libc.fallocate
_madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class Area(NamedTuple):
    """One window. Only one process at a time writes it. Writing raises an OSError if the host has no memory left."""

    fd: int
    start: int

    def read_header(self) -> bytes:
        """The last header that was written whole; empty if there is none."""
        for (_, length, checksum), place in sorted(self._preambles(), reverse=True):
            header = os.pread(self.fd, length, place + _PREAMBLE.size) if length < 1 << 31 else b""
            if zlib.crc32(header) == checksum:
                return header
        return b""

    def write_header(self, header: bytes) -> None:
        """Replaces the header."""
        (_, older), ((count, _, _), _) = sorted(self._preambles())
        if os.pwrite(self.fd, header, older + _PREAMBLE.size) < len(header):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.pwrite(self.fd, _PREAMBLE.pack(count + 1, len(header), zlib.crc32(header)), older)

    def header_writer(self) -> Callable[[bytes], object]:
        """A faster `write_header` for a few bytes in each step. Nothing else may write the header meanwhile."""
        (_, older), ((count, _, _), newer) = sorted(self._preambles())
        fd, counts, places = self.fd, itertools.count(count + 1), itertools.cycle((older, newer))
        return lambda data: os.pwrite(
            fd, _PREAMBLE.pack(next(counts), len(data), zlib.crc32(data)) + data, next(places)
        )

    def append(self, data: bytes) -> None:
        """Adds to the data of an area that is used as a log, inside of `locked`. The header has its size."""
        size = int(self.read_header() or 0)
        if os.pwrite(self.fd, data, self.start + _DATA + size) == len(data):
            self.write_header(b"%d" % (size + len(data)))

    def read_appended(self, start: int) -> bytes:
        """The data that `append` has added, from a position on."""
        return os.pread(self.fd, max(0, int(self.read_header() or 0) - start), self.start + _DATA + start)

    def table(self) -> tuple[int, int]:
        """The descriptor and the position of room that `append` does not use."""
        return self.fd, self.start + _DATA + _DATA // 2

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps other processes out. Unlike `held`, it may be nested, and a forked child does not inherit it."""
        fcntl.lockf(self.fd, fcntl.LOCK_EX, 1, self.start)
        try:
            yield
        finally:
            fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, self.start)

    def allocated(self) -> int:
        """The size of the data."""
        return int.from_bytes(os.pread(self.fd, 8, self.start + _DATA - 8), "little")

    def allocate(self, mapping: mmap.mmap, start: int, size: int) -> None:
        """Gives the next piece of the data its pages, and keeps what is in them.

        Without that, a lack of memory would end the process when it writes (SIGBUS).
        """
        if _madvise(ctypes.addressof(ctypes.c_char.from_buffer(mapping, start)), size, _MADV_POPULATE_WRITE):
            # Linux before 5.14 has only this way, which locks the file for all ranks. It also names a lack of memory.
            os.posix_fallocate(self.fd, self.start + _DATA + start, size)
        if start + size > self.allocated():
            os.pwrite(self.fd, (start + size).to_bytes(8, "little"), self.start + _DATA - 8)

    def map(self, size: int, *, is_private: bool = False) -> mmap.mmap:
        """The first bytes of the data. What is written to a private mapping does not reach the file."""
        if os.fstat(self.fd).st_size < (end := self.start + _DATA + size):
            os.posix_fallocate(self.fd, end - 1, 1)
        kind = mmap.MAP_PRIVATE if is_private else mmap.MAP_SHARED
        mapping = mmap.mmap(self.fd, size, kind, offset=self.start + _DATA)
        mapping.madvise(mmap.MADV_DONTDUMP)
        return mapping

    def free(self) -> None:
        """Gives the memory of the header and the data back."""
        _fallocate(self.fd, _FREE_PAGES, self.start, _WINDOW)

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Waits until no other process holds it. Then `is_held` is true, until the block or this process ends."""
        with open(f"/proc/self/fd/{self.fd}", "r+b", buffering=0) as own:
            fcntl.fcntl(own, _F_OFD_SETLKW, self._lock())
            yield

    def is_held(self) -> bool:
        """Whether a process reads the data, which must stay as it is."""
        with contextlib.suppress(OSError):
            return bool(_LOCK.unpack(fcntl.fcntl(self.fd, _F_OFD_GETLK, self._lock()))[0] != fcntl.F_UNLCK)
        return False

    def _lock(self) -> bytes:
        return _LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, self.start, 1, 0)

    def _preambles(self) -> Iterator[tuple[tuple[int, ...], int]]:
        for place in (self.start + offset for offset in _HEADERS):
            yield _PREAMBLE.unpack(os.pread(self.fd, _PREAMBLE.size, place).ljust(_PREAMBLE.size, b"\0")), place


class HostMemory:
    """The areas in a file whose names begin with a prefix.

    Attributes:
        id: equal for all processes that have this file.
    """

    def __init__(self, fd: int, prefix: str = "") -> None:
        self._fd = fd
        self._prefix = prefix
        with self._locked():
            self.id = (self._names() or [self._add(secrets.token_hex(8), 0)])[0]

    @classmethod
    def private(cls) -> HostMemory:
        """A new file, which ends with this process."""
        return cls(memfd_create(MEMFD_NAME))

    def within(self, name: str) -> HostMemory:
        """A group of areas, like a directory."""
        return HostMemory(self._fd, f"{self._prefix}{name}/")

    def area(self, name: str) -> Area:
        """The area of this name, which is empty at first."""
        with self._locked():
            names, wanted = self._names(), self._prefix + name
            if wanted not in names:
                names.append(self._add(wanted, len(names)))
        return Area(self._fd, (1 + names.index(wanted)) * _WINDOW)

    def areas(self, prefix: str = "") -> dict[str, Area]:
        """By name, those that were ever used and whose names begin so."""
        return {
            name.removeprefix(self._prefix): Area(self._fd, (1 + number) * _WINDOW)
            for number, name in enumerate(self._names())
            if number and name.startswith(self._prefix + prefix)
        }

    def groups_with(self, prefix: str) -> list[HostMemory]:
        """Returns the groups that contain an area whose name starts with ``prefix``, oldest first."""
        names = dict.fromkeys(name.partition("/")[0] for name in self.areas() if f"/{prefix}" in name)
        return [self.within(name) for name in names]

    def headers(self, prefix: str) -> list[bytes]:
        """Returns the non-empty headers of the areas whose names start with ``prefix``."""
        return [header for area in self.areas(prefix).values() if (header := area.read_header())]

    def used_bytes(self) -> int:
        """The data of all these areas."""
        return sum(area.allocated() for area in self.areas().values())

    def _names(self) -> list[str]:
        names: list[str] = []
        while len(names) % 64 == 0 and (page := os.pread(self._fd, 64 * _NAME_BYTES, len(names) * _NAME_BYTES)):
            if not page[0]:
                break
            cells = (page[at : at + _NAME_BYTES].rstrip(b"\0") for at in range(0, len(page), _NAME_BYTES))
            names += [cell.decode() for cell in cells if cell]
        return names

    def _add(self, name: str, number: int) -> str:
        assert len(name.encode()) <= _NAME_BYTES
        os.pwrite(self._fd, name.encode().ljust(_NAME_BYTES, b"\0"), number * _NAME_BYTES)
        return name

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        # All workers have inherited the same open file, and a lock on that one would belong to all of them.
        with open(f"/proc/self/fd/{self._fd}", "rb", buffering=0) as own:
            fcntl.flock(own, fcntl.LOCK_EX)
            try:
                yield
            finally:
                # A process that another thread has forked meanwhile would keep the lock.
                fcntl.flock(own, fcntl.LOCK_UN)


def host_memory() -> HostMemory | None:
    """The memory that this worker has got from its keeper; None if it has none, or can't write it."""
    number = os.environ.get(MEMORY_FD, "")
    with contextlib.suppress(OSError, ValueError):
        # Programs that the worker starts inherit the variable, and there the number may belong to another file.
        if os.readlink(f"/proc/self/fd/{int(number)}").startswith(f"/memfd:{MEMFD_NAME}"):
            memory = HostMemory(int(number))
            # A limit on the size of files (ulimit -f) shows here.
            memory.area("probe").write_header(b"")
            return memory
    return None
