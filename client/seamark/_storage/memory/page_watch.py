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
import weakref
from collections.abc import Iterator

import torch

from seamark._state import process_memory
from seamark._state.checksums import HOST_PIECE_BYTES
from seamark._torch import gpu

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_UFFD_USER_MODE_ONLY, _UFFD_API, _UFFD_FEATURE_WP_ASYNC, _UFFDIO_REGISTER_MODE_WP = 1, 0xAA, 1 << 15, 2
_UFFDIO_API, _UFFDIO_REGISTER, _UFFDIO_WRITEPROTECT, _PAGEMAP_SCAN = 0xC018AA3F, 0xC020AA00, 0xC018AA06, 0xC0606610
_PM_SCAN_WP_MATCHING, _PM_SCAN_CHECK_WPASYNC, _PAGE_IS_WRITTEN = 1, 2, 2


class PageMarks:
    """The kernel's side. A process has one, because a page can belong to only one userfaultfd.

    Attributes:
        users: the copies that rely on the marks now. To set a mark again would hide a write from them.
    """

    def __init__(self) -> None:
        probe = torch.zeros(1, device="cpu")
        process_memory.read(os.getpid(), probe.data_ptr(), probe)
        with contextlib.ExitStack() as on_error:
            self._pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
            on_error.callback(os.close, self._pagemap)
            call = _USERFAULTFD.get(os.uname().machine, -1)
            self._faults = ctypes.CDLL(None, use_errno=True).syscall(call, os.O_CLOEXEC | _UFFD_USER_MODE_ONLY)
            if self._faults < 0:
                raise OSError(ctypes.get_errno(), "userfaultfd")
            on_error.callback(os.close, self._faults)
            fcntl.ioctl(self._faults, _UFFDIO_API, struct.pack("3Q", _UFFD_API, _UFFD_FEATURE_WP_ASYNC, 0))
            on_error.pop_all()
        self.users: weakref.WeakSet[object] = weakref.WeakSet()

    def set(self, start: int, end: int) -> None:
        """Marks the pages between these addresses."""
        try:
            self._scan(start, end, _PM_SCAN_WP_MATCHING)
        except PermissionError:
            pages = struct.pack("4Q", start, end - start, _UFFDIO_REGISTER_MODE_WP, 0)
            fcntl.ioctl(self._faults, _UFFDIO_REGISTER, pages)
            self._scan(start, end, _PM_SCAN_WP_MATCHING)

    def are_set(self, start: int, end: int) -> bool:
        """Whether none of them was written to since."""
        first_written = ctypes.create_string_buffer(24)
        return not self._scan(start, end, 0, ctypes.addressof(first_written))

    def remove(self, start: int, end: int) -> None:
        """Spares the next write a page fault for each of them."""
        fcntl.ioctl(self._faults, _UFFDIO_WRITEPROTECT, struct.pack("3Q", start, end - start, 0))

    def _scan(self, start: int, end: int, flags: int, answer: int = 0) -> int:
        question = (1, 1, 0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN) if answer else (0,) * 6
        pm_scan_arg = struct.pack("12Q", 96, flags | _PM_SCAN_CHECK_WPASYNC, start, end, 0, answer, *question)
        return fcntl.ioctl(self._pagemap, _PAGEMAP_SCAN, bytearray(pm_scan_arg), True)


@functools.cache
def page_marks() -> PageMarks | None:
    """None if this kernel or container has none."""
    try:
        return PageMarks()
    except OSError:
        return None


os.register_at_fork(after_in_child=page_marks.cache_clear)


def can_be_watched(tensor: torch.Tensor) -> bool:
    """The marks don't show what a GPU or another process writes."""
    return bool(tensor.is_cpu and not tensor.is_shared() and not (gpu.is_used() and tensor.is_pinned()))


class WatchedTensor:
    """A dense tensor of several pages, from now on. Raises an OSError if the kernel refuses its memory."""

    def __init__(self, tensor: torch.Tensor, marks: PageMarks) -> None:
        # An alias keeps the memory, also if the script gives its own tensor another one.
        self.tensor, self._marks = tensor.detach(), marks
        self._address = start = tensor.data_ptr()
        end = start + tensor.nbytes
        self._pages = first, last = start + -start % mmap.PAGESIZE, end - end % mmap.PAGESIZE
        marks.set(first, last)
        # Its first and its last page belong to other objects too.
        self._head, self._tail = ctypes.string_at(start, first - start), ctypes.string_at(last, end - last)

    def read(self, into: torch.Tensor) -> None:
        """Fills these bytes. Raises an OSError if the script has freed the memory, where a plain copy would crash."""
        self._read(0, into)

    def pieces(self) -> Iterator[torch.Tensor]:
        """The same without room for all bytes. Each piece overwrites the one before."""
        buffer = torch.empty(HOST_PIECE_BYTES, dtype=torch.uint8, device="cpu")
        for offset in range(0, self.tensor.nbytes, HOST_PIECE_BYTES):
            yield self._read(offset, buffer[: self.tensor.nbytes - offset])

    def is_unchanged(self) -> bool:
        """Whether all that was read so far is from the beginning of the watch."""
        with contextlib.suppress(OSError):
            return self._marks.are_set(*self._pages) and self.tensor.data_ptr() == self._address
        return False

    def end(self) -> None:
        """Ends the watch."""
        with contextlib.suppress(OSError):
            self._marks.remove(*self._pages)

    def _read(self, offset: int, into: torch.Tensor) -> torch.Tensor:
        process_memory.read(os.getpid(), self._address + offset, into)
        for at, edge in ((0, self._head), (self.tensor.nbytes - len(self._tail), self._tail)):
            if part := edge[max(offset - at, 0) : max(offset + len(into) - at, 0)]:
                ctypes.memmove(into.data_ptr() + max(at - offset, 0), part, len(part))
        return into
