"""A temporary file through which the ranks of a host share the tensors that they download or receive for a resume.

It has no name, so the kernel frees it when the last rank has dropped those tensors. It is in memory if the budget of
the snapshots has room for it. Otherwise it is on the local disk, whose pages the kernel can reclaim.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import itertools
import mmap
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Collection, Mapping

import xxhash

from seamark._base.free_memory import free_bytes
from seamark._base.job_settings import SNAPSHOT_MEGABYTES
from seamark._base.system_calls import memfd_create
from seamark._storage.memory.budget import NEGLIGIBLE, allowance
from seamark._storage.memory.sharing import own_host
from seamark._torch.group import barrier, gather, own_rank

_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_mmap = ctypes.CDLL(None, use_errno=True).mmap
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64)
_mmap.restype = ctypes.c_void_p
_mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


class HostInbox:
    """The inbox of this rank's host. Construct it on all ranks.

    Args:
        sizes: the size in bytes of each region, by name. Only pages that are written take room.
        needed: the bytes that this rank will use.

    Attributes:
        owners: by rank, the lowest rank that has the same inbox.
    """

    def __init__(self, sizes: Mapping[str, int], needed: int) -> None:
        self._places, self._end = dict[str, tuple[int, int]](), 0
        for name, size in sorted(sizes.items()):
            self._places[name] = self._end, size
            self._end += size + -size % mmap.PAGESIZE
        own = own_host(), xxhash.xxh3_64_intdigest(repr(self._places).encode())
        told = gather((own, needed))
        near = [rank for rank, (other, _) in enumerate(told) if other == own]
        size, owner = min(self._end, sum(told[rank][1] for rank in near)), near[0]
        made = _new_file(size, 2 * self._end) if own_rank() == owner else None
        address = gather(None if made is None else (f"/proc/{os.getpid()}/fd/{made}", _identity(made)))[owner]
        self._descriptor = open_file_of(*address) if address and made is None else made
        if self._descriptor is not None:
            weakref.finalize(self, os.close, self._descriptor)
        self.owners: list[int] = gather(own_rank() if self._descriptor is None else owner)

    def region(self, name: str) -> Region | OwnRegion:
        """Maps one region."""
        start, size = self._places[name]
        if self._descriptor is None:
            return OwnRegion(size)
        return Region(self, self._descriptor, start, size, marks=self._end + start)


class OwnRegion:
    """Stands for a `Region` on a rank that can't use the host's file, and so fetches all that it needs itself."""

    def __init__(self, size: int) -> None:
        self.writable = self.readable = map_file(-1, 0, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)

    def claim(self, start: int, size: int, *, waits: bool) -> bool:
        """Returns True, because no other process fills a range."""
        return True

    def allocate(self, start: int, size: int) -> None:
        """Does nothing, because private memory needs no reservation."""

    def release(self, start: int, *, is_filled: bool) -> None:
        """Does nothing, because there is no claim."""


class Region:
    """A part of an `HostInbox`, with the interface ``SharedBytes``. A byte at ``marks`` says that a range is filled."""

    def __init__(self, inbox: HostInbox, descriptor: int, start: int, size: int, marks: int) -> None:
        self._inbox, self._descriptor, self._start, self._marks = inbox, descriptor, start, marks
        self.writable = map_file(descriptor, start, size, mmap.MAP_SHARED)
        self.readable = map_file(descriptor, start, size, mmap.MAP_PRIVATE)

    def claim(self, start: int, size: int, *, waits: bool) -> bool:
        """Returns whether this process has to fill a range. ``waits`` is whether to wait for another one's claim."""
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB), 1, self._marks + start)
        except (BlockingIOError, PermissionError):
            return False
        if any(os.pread(self._descriptor, 1, self._marks + start)):
            self.release(start, is_filled=False)
            return False
        self.allocate(start, size)
        return True

    def allocate(self, start: int, size: int) -> None:
        """Raises an OSError if there is no room for a range. A write to `writable` would get SIGBUS instead."""
        os.posix_fallocate(self._descriptor, self._start + start, size)

    def release(self, start: int, *, is_filled: bool) -> None:
        """Ends the claim on the range at ``start``."""
        if is_filled:
            os.pwrite(self._descriptor, b"\1", self._marks + start)
        fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, self._marks + start)


def read_once(names: Collection[str], read: Callable[[str], bytes]) -> dict[str, bytes]:
    """Has the ranks of each host take turns to ``read`` small items, and returns them by name. Collective.

    A rank that can't use the host's file gets only the items that it has read itself.
    """
    ordered = sorted(names)
    own = own_host(), xxhash.xxh3_64_intdigest(repr(ordered).encode())
    near = [rank for rank, other in enumerate(gather(own)) if other == own]
    found = {name: read(name) for name in ordered[near.index(own_rank()) :: len(near)]}
    told = gather([len(data) for data in found.values()])
    sizes = [told[near[number % len(near)]][number // len(near)] for number in range(len(ordered))]
    starts = [0, *itertools.accumulate(sizes)]
    region = HostInbox({repr(own): starts[-1]}, starts[-1]).region(repr(own))
    places = {name: (start, size) for name, start, size in zip(ordered, starts, sizes, strict=False) if size}
    for name in places.keys() & found.keys():
        start, size = places[name]
        if region.claim(start, size, waits=True):
            region.writable[start : start + size] = found[name]
            region.release(start, is_filled=True)
    barrier()
    for name in places.keys() - found.keys():
        start, size = places[name]
        if region.claim(start, size, waits=True):
            region.release(start, is_filled=False)
        else:
            found[name] = bytes(region.readable[start : start + size])
    return found


def _new_file(needed: int, size: int) -> int | None:
    """Creates a sparse file of ``size`` bytes, of which ``needed`` will be written. Returns None if that fails."""
    fits = needed <= max(NEGLIGIBLE, allowance(0, free_bytes(), SNAPSHOT_MEGABYTES.read()))
    with contextlib.suppress(OSError):
        if not fits and shutil.disk_usage(tempfile.gettempdir()).free > 1.1 * needed:
            with tempfile.TemporaryFile() as file:
                return _with_size(file.fileno(), size)
    with contextlib.suppress(OSError), open(memfd_create("seamark-inbox"), "r+b") as file:
        return _with_size(file.fileno(), size)
    return None


def _with_size(descriptor: int, size: int) -> int:
    os.ftruncate(descriptor, size + mmap.PAGESIZE)
    return os.dup(descriptor)


def _identity(file: int | str) -> tuple[int, int]:
    status = os.stat(file)
    return status.st_dev, status.st_ino


def open_file_of(path: str, identity: tuple[int, int]) -> int | None:
    """Opens another process's file. Returns None if that has exited, or is in a container where its pid is another."""
    with contextlib.suppress(OSError):
        if _identity(path) == identity:
            return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    return None


def map_file(descriptor: int, start: int, size: int, kind: int) -> memoryview:
    """Maps a file. Python's own mapping would keep a descriptor, by which a forked process would hold the file."""
    mapping = mmap.mmap(-1, size or 1, mmap.MAP_PRIVATE | _MAP_NORESERVE)
    _map_over(mapping, kind, descriptor, start)
    _mappings.add(mapping)
    return memoryview(mapping)[:size]


def _map_over(mapping: mmap.mmap, kind: int, descriptor: int, start: int) -> None:
    address, flags = ctypes.addressof(ctypes.c_char.from_buffer(mapping)), kind | _MAP_FIXED | _MAP_NORESERVE
    if _mmap(address, len(mapping), mmap.PROT_READ | mmap.PROT_WRITE, flags, descriptor, start) != address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _let_go() -> None:
    for mapping in _mappings:
        _map_over(mapping, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)


# DataLoader workers that start during a resume would keep the file for as long as they live.
os.register_at_fork(after_in_child=_let_go)
