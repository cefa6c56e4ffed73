"""The kinds of failure, which differ in how they are retried (docs/data/shards.md).

A worker classifies the exception that it raised, and the coordinator applies the retry policy for that kind.
"""

from __future__ import annotations

import re
from typing import Literal, TypeGuard, get_args

Kind = Literal["spot_preemption", "poison_input", "oom", "transient", "timeout", "hardware", "unknown"]

KINDS: tuple[Kind, ...] = get_args(Kind)
PEER_IS_GONE = re.compile(r"gloo/transport.*Connection (closed|reset) by peer|NCCL error.*remote process exited")
"""Matches the Gloo or NCCL error with which a process without the wrapper exits after another rank has died."""


def is_kind(word: object) -> TypeGuard[Kind]:
    """Returns whether ``word`` is a valid failure kind."""
    return word in KINDS


MESSAGES: tuple[tuple[str, Kind], ...] = (
    (r"\buncorrectable (NVLink|ECC) error\b", "hardware"),
    (r"\bInvalid access of peer GPU memory over nvlink or a hardware error\b", "hardware"),
    (r"\bhardware stack error\b", "hardware"),
    (r"\bno CUDA-capable device is detected\b", "hardware"),
    (r"\b(CUDA|HIP|XPU) out of memory\b", "oom"),
    (r"\bCUDA error: out of memory\b", "oom"),
    (r"\bCU(BLAS|DNN)_STATUS_ALLOC_FAILED\b", "oom"),
    (r"\bCannot allocate memory\b", "oom"),
    (r"\b(CUDA|NCCL) error\b", "transient"),
    (r"\bgloo/transport\b", "transient"),
    (r"\bConnection (reset|closed) by peer\b", "transient"),
    (r"\bConnection refused\b", "transient"),
)
"""Regular expressions for messages of torch, CUDA (``cudaGetErrorString``) and libc. The first match counts."""
