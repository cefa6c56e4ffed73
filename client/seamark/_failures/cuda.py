"""CUDA errors after which a process can't use a GPU any more: it has lost its CUDA context and must be replaced.

CUDA's ``driver_types.h`` says which ones. They are recognised by the text of ``cudaGetErrorString``, which torch, NCCL
and Triton include in their messages.
"""

from __future__ import annotations

import re

from seamark._failures.exceptions import causes

CONTEXT_LOST = (
    "Invalid access of peer GPU memory over nvlink or a hardware error",
    "an illegal memory access was encountered",
    "the launch timed out and was terminated",
    "device-side assert triggered",
    "hardware stack error",
    "an illegal instruction was encountered",
    "misaligned address",
    "operation not supported on global/shared address space",
    "invalid program counter",
    "unspecified launch failure",
    "tensor memory not completely freed",
    "the MPS client has been terminated by the server",
    "an async error has occured in external entity outside of CUDA",
)
"""Sticky CUDA errors that a script or its data may cause."""
HARDWARE_FAILED = ("uncorrectable ECC error", "uncorrectable NVLink error")
"""CUDA errors caused by faulty hardware, after which every further CUDA call fails too."""


def loses_context(error: BaseException) -> bool:
    """Returns whether ``error`` or one of its causes is a CUDA error that leaves the context unusable."""
    texts = (str(cause) for cause in causes(error) if isinstance(cause, RuntimeError))
    return any(_names(text, CONTEXT_LOST + HARDWARE_FAILED) for text in texts)


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether an allocation has failed. For host memory and pinned memory, torch has no type of its own."""
    has_type = isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError"
    return has_type or re.search("out of memory|allocate memory", str(error)) is not None


def says_context_lost(text: str) -> bool:
    """Returns whether ``text`` contains a sticky CUDA error that a script or its data may have caused."""
    return _names(text, CONTEXT_LOST)


def _names(text: str, errors: tuple[str, ...]) -> bool:
    return re.search(rf"(?:CUDA|[Cc]uda|HIP|hip)[^\n]*(?:{'|'.join(map(re.escape, errors))})", text) is not None
