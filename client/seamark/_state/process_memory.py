"""Reads the memory of another process of the same host and user, with one copy by the kernel."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator

import torch

PR_SET_PTRACER = 0x59616D61
"""An option of prctl(2): where Yama protects the memory of processes, this one may read it."""


class Piece(ctypes.Structure):
    """``struct iovec`` of process_vm_readv(2)."""

    _fields_ = (("address", ctypes.c_void_p), ("size", ctypes.c_size_t))


_libc = ctypes.CDLL(None, use_errno=True)
_libc.process_vm_readv.restype = ctypes.c_ssize_t
_libc.process_vm_readv.argtypes = (
    *(ctypes.c_int, ctypes.POINTER(Piece), ctypes.c_ulong),
    *(ctypes.POINTER(Piece), ctypes.c_ulong, ctypes.c_ulong),
)


@contextlib.contextmanager
def readable_by(pid: int) -> Iterator[None]:
    """Within the block, this process may read the memory of the calling one."""
    _libc.prctl(PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)
    try:
        yield
    finally:
        _libc.prctl(PR_SET_PTRACER, ctypes.c_ulong(0), 0, 0, 0)


def read(pid: int, address: int, into: torch.Tensor) -> None:
    """Fills a contiguous tensor from this address of a process.

    Raises:
        OSError: the kernel does not allow it, the process has ended, or there is no such memory.
    """
    done, size = 0, into.nbytes
    while done < size:
        here, there = Piece(into.data_ptr() + done, size - done), Piece(address + done, size - done)
        copied = _libc.process_vm_readv(pid, ctypes.byref(here), 1, ctypes.byref(there), 1, 0)
        if copied <= 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        done += copied
