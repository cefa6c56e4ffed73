"""Random numbers that depend only on a seed, the step and the rank, so that a repeated step gives the same result."""

from __future__ import annotations

import random
import struct
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

from seamark._torch import gpu

BEFORE_STEPS = -(2**62)
"""In place of a step: the random numbers between `CallWrapper.live` and the first step. They are equal on all ranks."""

RANDOM_NUMBERS = "random numbers"
"""The name of the global generators among the objects of a training, if Seamark does not seed them."""


class Seeds(NamedTuple):
    """The seeds of a training.

    Attributes:
        setup: for the code before the first step, and for the loaders.
        steps: for the steps. It is another one if the script seeds again before its loop.
        twins: by rank, the first rank to which the script has given the same seed.
    """

    setup: int
    steps: int
    twins: Sequence[int]

    @classmethod
    def of_script(cls, by_rank: Sequence[int]) -> Seeds:
        """From ``torch.initial_seed()`` of each rank."""
        return cls(by_rank[0] % 2**63, by_rank[0] % 2**63, [by_rank.index(seed) for seed in by_rank])

    def twin_of(self, rank: int) -> int:
        """Ranks that have joined later repeat the pattern."""
        return self.twins[rank % len(self.twins)] + rank - rank % len(self.twins)


def get_random_numbers() -> dict[str, Any]:
    """The states of the generators of torch, numpy and ``random``, as tensors and plain data."""
    kind, keys, *rest = np.random.get_state()
    states: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "random": random.getstate(),
        "numpy": (kind, np.array(keys).tolist(), *rest),
    }
    if torch.cuda.is_initialized():
        own = gpu.own()
        states["cuda"] = torch.cuda.get_rng_state("cuda" if own is None else own)
        if others := {device: torch.cuda.get_rng_state(device) for device in gpu.devices() if device != own}:
            states["other GPUs"] = others
    return states


def put_back_random_numbers(states: dict[str, Any]) -> None:
    """Undoes what was drawn since `get_random_numbers`."""
    torch.set_rng_state(states["torch"])
    random.setstate(states["random"])
    np.random.set_state(states["numpy"])
    if "cuda" in states and torch.cuda.is_available():
        for device, state in states.get("other GPUs", {}).items():
            if device < torch.cuda.device_count():
                torch.cuda.set_rng_state(state, device)
        # After a fault, a rank may have a GPU with another number.
        own = gpu.own()
        torch.cuda.set_rng_state(states["cuda"], "cuda" if own is None else own)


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
