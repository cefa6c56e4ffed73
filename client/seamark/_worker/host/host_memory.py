"""A job's shared memory on one host, which outlives its workers.

It is a single sparse memfd that the fork server holds and each worker inherits. It does not count against ``/dev/shm``,
and the kernel frees it when the job's last process exits.

The file is split into windows of equal size, and only written pages use memory. The first window lists the names of the
others. Each of those is an `Area`, with an atomically replaced header and space for bulk data.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import secrets
import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

from seamark._base.environment import MEMORY_FD
from seamark._base.system_calls import memfd_create

MEMFD_NAME = "seamark-memory"
SAVE_ORDER = "save order "
"""An area with this name prefix tells the fork server to write an emergency checkpoint when the job ends."""
CLOSING_ORDER = "closing order "
"""An area with this name prefix tells it to remove a run, or to mark it as finished, if the job succeeds."""
SNAPSHOT = "snapshot "
"""An area with this name prefix is a staging buffer."""

_WINDOW = 1 << 41
INTERRUPTED, SAVES_AT_SIGTERM, DEBUGGER_QUIT = _WINDOW - 1, _WINDOW - 2, _WINDOW - 3
"""The offsets of flags that the daemons also use (``user_stops.py``). Each is one byte, so it needs no lock."""
ON_OTHER_HOSTS = _WINDOW - 4
"""The offset of the flag which tells the agent of a leaving host that the hosts that stay have its last snapshot."""
_DATA = _WINDOW // 2
_HEADERS = (0, _DATA // 2)
"""The two offsets at which headers are written alternately, so that an interrupted write leaves the previous one."""
_PREAMBLE = struct.Struct("=QQQ")
"""The prefix of a header: its sequence number, length and checksum."""
_NUMBERS = struct.Struct("dd")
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

_for_locks: dict[int, int] = {}
"""By a memory's inode, the open file that has this process's locks on it."""


def _open_for_locks(fd: int) -> int:
    """Returns such a file. The locks of ``lockf`` would end whenever the process closes any descriptor or mapping."""
    inode = os.fstat(fd).st_ino
    if inode not in _for_locks:
        opened = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
        # Another thread may have been faster.
        if _for_locks.setdefault(inode, opened) != opened:
            os.close(opened)
    return _for_locks[inode]


def _drop_inherited_locks() -> None:
    while _for_locks:
        with contextlib.suppress(OSError):
            os.close(_for_locks.popitem()[1])


os.register_at_fork(after_in_child=_drop_inherited_locks)


class Area(NamedTuple):
    """A region of host memory with a header and bulk data.

    Only one process may write it at a time. Writing raises an OSError if the host is out of memory.
    """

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

    def map_numbers(self) -> memoryview[float]:
        """Maps two floats at the start of the area's data, which can then be written without a system call.

        If the memory is full, they are private to this process.
        """
        try:
            # Otherwise, a full memory would kill the process with SIGBUS at the first write.
            os.posix_fallocate(self.fd, self.start + _DATA, _NUMBERS.size)
            return memoryview(self.map(_NUMBERS.size)).cast("d")
        except OSError:
            return memoryview(bytearray(_NUMBERS.size)).cast("d")

    def read_numbers(self) -> tuple[float, ...]:
        """Returns the floats of `map_numbers`, or zeros if none were written."""
        return _NUMBERS.unpack(os.pread(self.fd, _NUMBERS.size, self.start + _DATA).ljust(_NUMBERS.size, b"\0"))

    def append(self, data: bytes) -> None:
        """Appends to an area that is used as a log, whose header stores the log's size. Call it within `locked`."""
        size = int(self.read_header() or 0)
        if os.pwrite(self.fd, data, self.start + _DATA + size) == len(data):
            self.write_header(b"%d" % (size + len(data)))

    def read_appended(self, start: int) -> bytes:
        """The data that `append` has added, from a position on."""
        return os.pread(self.fd, max(0, int(self.read_header() or 0) - start), self.start + _DATA + start)

    def free_appended(self, end: int) -> None:
        """Releases the memory of the data that `append` has added before the position ``end``."""
        _fallocate(self.fd, _FREE_PAGES, self.start + _DATA, end)

    def table(self) -> tuple[int, int]:
        """Returns the file descriptor and offset of a region in this area that `append` does not use."""
        return self.fd, self.start + _DATA + _DATA // 2

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Locks the area against other processes. Unlike with `held`, a forked child does not inherit the lock."""
        own = _open_for_locks(self.fd)
        fcntl.fcntl(own, _F_OFD_SETLKW, self._lock())
        pid = os.getpid()
        try:
            yield
        finally:
            if pid == os.getpid():
                fcntl.fcntl(own, _F_OFD_SETLKW, self._lock(fcntl.F_UNLCK))

    def allocated(self) -> int:
        """Returns the allocated size of the area's data in bytes."""
        return int.from_bytes(os.pread(self.fd, 8, self.start + _DATA - 8), "little")

    def allocate(self, mapping: mmap.mmap, start: int, size: int) -> None:
        """Allocates the pages for a range of the area's data, preserving its contents.

        Otherwise, running out of memory would kill the process with SIGBUS on a write.
        """
        if _madvise(ctypes.addressof(ctypes.c_char.from_buffer(mapping, start)), size, _MADV_POPULATE_WRITE):
            # Linux before 5.14 has only this way, which locks the file for all ranks. It also names a lack of memory.
            os.posix_fallocate(self.fd, self.start + _DATA + start, size)
        if start + size > self.allocated():
            os.pwrite(self.fd, (start + size).to_bytes(8, "little"), self.start + _DATA - 8)

    def map(self, size: int, *, is_private: bool = False) -> mmap.mmap:
        """Maps the first ``size`` bytes of the area's data. Writes to a private mapping do not reach the file."""
        if os.fstat(self.fd).st_size < (end := self.start + _DATA + size):
            os.posix_fallocate(self.fd, end - 1, 1)
        kind = mmap.MAP_PRIVATE if is_private else mmap.MAP_SHARED
        mapping = mmap.mmap(self.fd, size, kind, offset=self.start + _DATA)
        mapping.madvise(mmap.MADV_DONTDUMP)
        return mapping

    def free(self) -> None:
        """Releases the memory of the area's header and data.

        gVisor can't do that. There the area is only emptied, and `allocated` still counts its memory.
        """
        if _fallocate(self.fd, _FREE_PAGES, self.start, _WINDOW):
            for offset in (*_HEADERS, _DATA):
                os.pwrite(self.fd, bytes(_PREAMBLE.size), self.start + offset)

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Acquires the area exclusively, waiting if needed. `is_held` is true until the block or the process ends."""
        with open(f"/proc/self/fd/{self.fd}", "r+b", buffering=0) as own:
            fcntl.fcntl(own, _F_OFD_SETLKW, self._lock())
            yield

    def is_held(self) -> bool:
        """Returns whether a process is inside `held`, in which case the area's data must not be modified."""
        with contextlib.suppress(OSError):
            return bool(_LOCK.unpack(fcntl.fcntl(self.fd, _F_OFD_GETLK, self._lock()))[0] != fcntl.F_UNLCK)
        return False

    def _lock(self, kind: int = fcntl.F_WRLCK) -> bytes:
        return _LOCK.pack(kind, os.SEEK_SET, self.start, 1, 0)

    def _preambles(self) -> Iterator[tuple[tuple[int, ...], int]]:
        for place in (self.start + offset for offset in _HEADERS):
            yield _PREAMBLE.unpack(os.pread(self.fd, _PREAMBLE.size, place).ljust(_PREAMBLE.size, b"\0")), place


class HostMemory:
    """A namespace of areas in a job's shared memory file, selected by a name prefix.

    Attributes:
        id: identifies the file, and is equal in all processes that share it.
    """

    def __init__(self, fd: int, prefix: str = "") -> None:
        self._fd = fd
        self._prefix = prefix
        with self._locked():
            self.id = (self._names() or [self._add(secrets.token_hex(8), 0)])[0]

    @classmethod
    def private(cls) -> HostMemory:
        """Creates a memory file that is private to this process and does not outlive it."""
        return cls(memfd_create(MEMFD_NAME))

    def within(self, name: str) -> HostMemory:
        """Returns the nested group of areas called ``name``, like a subdirectory."""
        return HostMemory(self._fd, f"{self._prefix}{name}/")

    def whole(self) -> HostMemory:
        """Returns the namespace that has all areas of the file."""
        return HostMemory(self._fd) if self._prefix else self

    def area(self, name: str) -> Area:
        """Returns the area called ``name``, creating an empty one if needed."""
        with self._locked():
            names, wanted = self._names(), self._prefix + name
            if wanted not in names:
                names.append(self._add(wanted, len(names)))
        return Area(self._fd, (1 + names.index(wanted)) * _WINDOW)

    def areas(self, prefix: str = "") -> dict[str, Area]:
        """Returns, by name, all areas ever created whose names start with ``prefix``."""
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

    def has_flag(self, offset: int) -> bool:
        """Returns whether a flag is set. Flags belong to the whole file, not to a namespace."""
        with contextlib.suppress(OSError):
            return any(os.pread(self._fd, 1, offset))
        return False

    def set_flag(self, offset: int, value: bool = True) -> None:
        """Sets or clears a flag, unless the file can't be written."""
        with contextlib.suppress(OSError):
            os.pwrite(self._fd, bytes([value]), offset)

    def used_bytes(self) -> int:
        """Returns the total bytes of data allocated in this namespace."""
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
    """Returns the host memory inherited from the fork server, or None if it is missing or not writable."""
    number = os.environ.get(MEMORY_FD, "")
    with contextlib.suppress(OSError, ValueError):
        # Programs that the worker starts inherit the variable, and there the number may belong to another file.
        if os.readlink(f"/proc/self/fd/{int(number)}").startswith(f"/memfd:{MEMFD_NAME}"):
            memory = HostMemory(int(number))
            # A limit on the size of files (ulimit -f) shows here.
            memory.area("probe").write_header(b"")
            return memory
    return None
