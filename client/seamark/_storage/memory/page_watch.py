"""Lets a thread read tensors in the host's memory, and tells afterwards whether anything has written to them meanwhile.

A tensor's version does not show writes through ``.data``, numpy or a collective, and sampled values miss most of a
tensor. The kernel sees them all: the pages are marked as protected, and a write takes the mark away without waiting for
anybody. That needs Linux 6.7, and userfaultfd(2), which Docker's default profile forbids.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import mmap
import os
import struct
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import torch

from seamark._state import process_memory
from seamark._state.checksums import HOST_PIECE_BYTES, memory_at
from seamark._state.encoding import is_dense
from seamark._torch import gpu

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_UFFD_USER_MODE_ONLY, _UFFD_API, _UFFD_FEATURE_WP_ASYNC, _UFFDIO_REGISTER_MODE_WP = 1, 0xAA, 1 << 15, 2
_UFFDIO_API, _UFFDIO_REGISTER, _UFFDIO_WRITEPROTECT, _PAGEMAP_SCAN = 0xC018AA3F, 0xC020AA00, 0xC018AA06, 0xC0606610
_PM_SCAN_WP_MATCHING, _PM_SCAN_CHECK_WPASYNC, _PAGE_IS_WRITTEN = 1, 2, 2
_MADV_COLLAPSE = 25
HUGE_PAGE = 2 << 20
HUGE_PAGE_SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")

_libc = ctypes.CDLL(None, use_errno=True)


class PageMarks:
    """The kernel's side. A process has one, because a page can belong to only one userfaultfd.

    Attributes:
        users: the watches that rely on the marks now. To set a mark again would hide a write from them.
    """

    def __init__(self) -> None:
        probe = torch.zeros(1, device="cpu")
        process_memory.read(os.getpid(), probe.data_ptr(), probe)
        with contextlib.ExitStack() as on_error:
            self._pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
            on_error.callback(os.close, self._pagemap)
            call = _USERFAULTFD.get(os.uname().machine, -1)
            self._faults = _libc.syscall(call, os.O_CLOEXEC | _UFFD_USER_MODE_ONLY)
            if self._faults < 0:
                raise OSError(ctypes.get_errno(), "userfaultfd")
            on_error.callback(os.close, self._faults)
            fcntl.ioctl(self._faults, _UFFDIO_API, struct.pack("3Q", _UFFD_API, _UFFD_FEATURE_WP_ASYNC, 0))
            on_error.pop_all()
        self.users: weakref.WeakSet[object] = weakref.WeakSet()
        self._allows_huge_pages = HUGE_PAGE_SETTING.exists() and "[never]" not in HUGE_PAGE_SETTING.read_text()
        self._to_join: set[int] = set()
        """The addresses of the huge pages that `join_pages` has not tried to make yet."""

    def mark(self, start: int, end: int) -> None:
        """Marks the pages between these addresses."""
        try:
            self._scan(start, end, _PM_SCAN_WP_MATCHING)
        except PermissionError:
            pages = struct.pack("4Q", start, end - start, _UFFDIO_REGISTER_MODE_WP, 0)
            fcntl.ioctl(self._faults, _UFFDIO_REGISTER, pages)
            self._scan(start, end, _PM_SCAN_WP_MATCHING)
            if self._allows_huge_pages:
                self._to_join |= {*range(start + -start % HUGE_PAGE, end - HUGE_PAGE + 1, HUGE_PAGE)}

    def join_pages(self, seconds: float) -> None:
        """Spends so long on turning watched memory into huge pages. To mark a GB of small ones takes the loop 10 ms."""
        until = time.monotonic() + seconds
        with contextlib.suppress(KeyError):
            while time.monotonic() < until:
                _libc.madvise(ctypes.c_void_p(self._to_join.pop()), ctypes.c_size_t(HUGE_PAGE), _MADV_COLLAPSE)

    def are_marked(self, start: int, end: int) -> bool:
        """Whether none of them was written to since."""
        first_written = ctypes.create_string_buffer(24)
        return not self._scan(start, end, 0, ctypes.addressof(first_written))

    def unmark(self, start: int, end: int) -> None:
        """Spares the next write a page fault for each of them."""
        fcntl.ioctl(self._faults, _UFFDIO_WRITEPROTECT, struct.pack("3Q", start, end - start, 0))

    def _scan(self, start: int, end: int, flags: int, answer: int = 0) -> int:
        question = (1, 1, 0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN) if answer else (0,) * 6
        pm_scan_arg = struct.pack("12Q", 96, flags | _PM_SCAN_CHECK_WPASYNC, start, end, 0, answer, *question)
        return int(fcntl.ioctl(self._pagemap, _PAGEMAP_SCAN, bytearray(pm_scan_arg)))


@functools.cache
def page_marks() -> PageMarks | None:
    """None if this kernel or container has none."""
    try:
        return PageMarks()
    except OSError:
        return None


os.register_at_fork(after_in_child=page_marks.cache_clear)


def pages_around(places: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """The fewest ranges of whole pages that have these addresses and sizes, and no other page."""
    ranges: list[tuple[int, int]] = []
    for address, size in sorted(places):
        start, end = address - address % mmap.PAGESIZE, address + size + -(address + size) % mmap.PAGESIZE
        if ranges and start <= ranges[-1][1]:
            ranges[-1] = ranges[-1][0], max(ranges[-1][1], end)
        else:
            ranges.append((start, end))
    return ranges


class Watch:
    """Watches tensors of several pages each, from now until `end`.

    Attributes:
        tensors: by their numbers, those for which that is possible.
    """

    def __init__(self, tensors: Mapping[int, torch.Tensor]) -> None:
        self.tensors: dict[int, WatchedTensor] = {}
        self._ranges: list[tuple[int, int]] = []
        self._marks = marks = page_marks() if tensors else None
        if marks is None or marks.users:
            return
        marks.users.add(self)
        # The marks don't show what a GPU or another process writes.
        has_gpu = gpu.is_used()
        watched = {
            number: WatchedTensor(tensor)
            for number, tensor in tensors.items()
            if tensor.is_cpu and is_dense(tensor)
            if not tensor.untyped_storage().is_shared() and not (has_gpu and tensor.is_pinned())
        }
        with contextlib.suppress(OSError):
            self._ranges = pages_around((tensor.address, tensor.size) for tensor in watched.values())
            for pages in self._ranges:
                marks.mark(*pages)
            self.tensors = watched

    def is_unchanged(self, number: int) -> bool:
        """Whether all that was read of a tensor so far is from the beginning of the watch."""
        assert self._marks is not None
        watched = self.tensors[number]
        with contextlib.suppress(OSError):
            return self._marks.are_marked(*watched.own_pages) and watched.tensor.data_ptr() == watched.address
        return False

    def end(self) -> None:
        """Lets go of the tensors."""
        ranges, self._ranges, self.tensors = self._ranges, [], {}
        if self._marks:
            for pages in ranges:
                with contextlib.suppress(OSError):
                    self._marks.unmark(*pages)
            self._marks.users.discard(self)

    def prepare_next(self, seconds: float) -> None:
        """After that, takes up to so long to make later watches cheaper."""
        if self._marks:
            self._marks.join_pages(seconds)


class WatchedTensor:
    """Reads one. Its first and its last page belong to other objects too, so its bytes there are copied at once."""

    def __init__(self, tensor: torch.Tensor) -> None:
        # An alias keeps the memory, also if the script gives its own tensor another one.
        self.tensor, self.address, self.size = tensor.data, tensor.data_ptr(), tensor.nbytes
        start, end = self.address, self.address + self.size
        self.own_pages = first, last = start + -start % mmap.PAGESIZE, end - end % mmap.PAGESIZE
        self._head, self._tail = bytes(memory_at(start, first - start)), bytes(memory_at(last, end - last))

    def read(self, into: torch.Tensor, offset: int = 0) -> torch.Tensor:
        """Fills these bytes. Raises an OSError if the script has freed the memory, where a plain copy would crash."""
        process_memory.read(os.getpid(), self.address + offset, into)
        for at, edge in ((0, self._head), (self.size - len(self._tail), self._tail)):
            part = edge[max(offset - at, 0) : max(offset + into.nbytes - at, 0)]
            memory_at(into.data_ptr() + max(at - offset, 0), len(part))[:] = part
        return into

    def pieces(self) -> Iterator[torch.Tensor]:
        """The same without room for all bytes. Each piece overwrites the one before."""
        buffer = torch.empty(HOST_PIECE_BYTES, dtype=torch.uint8, device="cpu")
        return (self.read(buffer[: self.size - offset], offset) for offset in range(0, self.size, HOST_PIECE_BYTES))
