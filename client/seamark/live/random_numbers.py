"""Random numbers that depend only on a seed, the step and the rank, so that a repeated step gives the same result."""

from __future__ import annotations

import random
import struct
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import torch

BEFORE_STEPS = -(2**62)
"""In place of a step: the random numbers between `CallWrapper.live` and the first step. They are equal on all ranks."""


def set_random_numbers(seed: int, step: int, rank: int) -> None:
    """Sets the generators of torch, numpy and ``random``."""
    mixed = mixed_seed(seed, step, rank)
    _seed_host(mixed)
    # Before CUDA has started, torch keeps the seed for later, which is too slow for each step.
    if step == BEFORE_STEPS or torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(mixed)


@contextmanager
def own_random_numbers(seed: int) -> Iterator[None]:
    """Seeds the generators of the CPU for the block. Afterwards they go on as if the block had drawn nothing."""
    numpy = sys.modules.get("numpy")
    of_torch, of_python, of_numpy = torch.get_rng_state(), random.getstate(), numpy and numpy.random.get_state()
    try:
        _seed_host(seed)
        yield
    finally:
        torch.set_rng_state(of_torch)
        random.setstate(of_python)
        if numpy:
            numpy.random.set_state(of_numpy)


def _seed_host(seed: int) -> None:
    # torch.manual_seed() takes half a millisecond without a GPU.
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed)


def mixed_seed(seed: int, number: int, rank: int) -> int:
    """A seed of 32 bits: torch's generator for the CPU and numpy take no more."""
    return zlib.crc32(struct.pack("<qqq", seed, number, rank))
