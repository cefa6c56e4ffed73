"""Which error messages of torch, NCCL and Triton mean that a process has lost its CUDA context."""

from __future__ import annotations

import ctypes
from pathlib import Path

import pytest
import torch

from seamark._failures.cuda import CONTEXT_LOST, loses_context, says_context_lost

CODES = (226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911)
"""Those of which ``driver_types.h`` of CUDA 13.0 says that the process must be terminated and relaunched."""
HINT = "\nCUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be \
incorrect.\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1"


def test_the_known_error_texts_match_the_cuda_runtime() -> None:
    found = list(Path(torch.__file__).parents[1].glob("nvidia/**/libcudart.so.1[3-9]"))
    if not found:
        pytest.skip("torch came without the CUDA runtime")
    text = ctypes.CDLL(str(found[0])).cudaGetErrorString
    text.restype = ctypes.c_char_p
    assert tuple(text(code).decode() for code in CODES) == CONTEXT_LOST


@pytest.mark.parametrize("text", CONTEXT_LOST)
def test_each_fatal_cuda_error_is_recognized_in_the_message_of_torch(text: str) -> None:
    assert loses_context(RuntimeError(f"CUDA error: {text}{HINT}"))


@pytest.mark.parametrize(
    "message",
    [
        "NCCL error in: ProcessGroupNCCL.cpp:3690, unhandled cuda error\nLast error:\n"
        "Cuda failure 700 'an illegal memory access was encountered'",
        "Triton Error [CUDA]: misaligned address",
        "cudaErrorIllegalAddress: an illegal memory access was encountered",
    ],
)
def test_a_fatal_cuda_error_is_recognized_in_messages_of_nccl_and_triton(message: str) -> None:
    error = ValueError("the batch could not be worked on")
    error.__cause__ = RuntimeError(message)
    assert loses_context(error)


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("CUDA error: out of memory" + HINT),
        RuntimeError("CUDA error: invalid device ordinal"),
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB."),
        ValueError("CUDA error: misaligned address"),
        RuntimeError("misaligned address"),
    ],
    ids=str,
)
def test_after_any_other_error_the_process_goes_on(error: Exception) -> None:
    assert not loses_context(error)


@pytest.mark.parametrize(
    "text", ["uncorrectable ECC error encountered", "uncorrectable NVLink error detected during the execution"]
)
def test_a_hardware_error_loses_the_context_and_is_not_blamed_on_the_data(text: str) -> None:
    assert loses_context(RuntimeError(f"CUDA error: {text}{HINT}"))
    assert not says_context_lost(f"CUDA error: {text}")
