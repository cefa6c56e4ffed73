"""Saves and restores RNG state, and derives seeds from the step and rank, to make steps reproducible."""

from __future__ import annotations

import array
import ctypes
import random
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

from seamark._state import megatron
from seamark._torch import gpu

BEFORE_STEPS = -(2**62)
"""The pseudo step number that seeds the code between `CallWrapper.live` and the first step, equally on all ranks."""

RANDOM_NUMBERS = "random numbers"
"""The object name under which the global RNG state is kept if Seamark does not reseed the RNGs."""
MT19937_BYTES = 4 * 625
"""The size of a Mersenne Twister state: 624 words and the current position in them."""

_last_of_numpy: tuple[bytes | None, tuple[Any, ...]] = None, ()


class Seeds(NamedTuple):
    """The seeds of a run.

    Attributes:
        setup: for the code before the first step, and for the loaders.
        steps: for the steps. It differs from ``setup`` if the script seeds again before its loop.
        twins: by rank, the first rank to which the script has given the same seed.
    """

    setup: int
    steps: int
    twins: Sequence[int]

    @classmethod
    def of_script(cls, by_rank: Sequence[int]) -> Seeds:
        """Creates the seeds from each rank's ``torch.initial_seed()``."""
        return cls(by_rank[0] % 2**63, by_rank[0] % 2**63, [by_rank.index(seed) for seed in by_rank])

    def twin_of(self, rank: int) -> int:
        """Returns the lowest rank with the same seed as ``rank``. Ranks added later repeat the original pattern."""
        return self.twins[rank % len(self.twins)] + rank - rank % len(self.twins)


def get_random_numbers() -> dict[str, Any]:
    """The states of the generators of torch, numpy and ``random``, as tensors and plain data."""
    # Reading NumPy's state takes 0.1 ms, so it is cached until the RNG's memory changes.
    bits = np.random.get_bit_generator()
    memory = ctypes.string_at(bits.ctypes.state_address, MT19937_BYTES) if type(bits) is np.random.MT19937 else None
    states: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "random": random.getstate(),
        "numpy": _last_of_numpy[1] if memory and memory == _last_of_numpy[0] else _read_numpy_state(memory),
    }
    if torch.cuda.is_initialized():
        own = gpu.own()
        states["cuda"] = torch.cuda.get_rng_state("cuda" if own is None else own)
        if others := {device: torch.cuda.get_rng_state(device) for device in gpu.devices() if device != own}:
            states["other GPUs"] = others
        if tracker := megatron.get_tracker():
            states["Megatron"] = tracker
    return states


def _read_numpy_state(memory: bytes | None) -> tuple[Any, ...]:
    global _last_of_numpy
    kind, keys, position, has_gauss, gauss = np.random.get_state()
    # The second of a pair of normal numbers is drawn without a change in that memory.
    _last_of_numpy = None if has_gauss else memory, (kind, np.array(keys).tolist(), position, has_gauss, gauss)
    return _last_of_numpy[1]


def put_back_random_numbers(states: dict[str, Any]) -> None:
    """Restores RNG states from `get_random_numbers`. RNGs without an entry are left unchanged."""
    global _last_of_numpy
    _last_of_numpy = None, ()
    for name, set_to in (("torch", torch.set_rng_state), ("random", random.setstate), ("numpy", np.random.set_state)):
        if name in states:
            set_to(states[name])
    if "cuda" in states and torch.cuda.is_available():
        for device, state in states.get("other GPUs", {}).items():
            if device < torch.cuda.device_count():
                torch.cuda.set_rng_state(state, device)
        # After a fault, a rank may have a GPU with another number.
        own = gpu.own()
        torch.cuda.set_rng_state(states["cuda"], "cuda" if own is None else own)
    if "Megatron" in states:
        megatron.set_tracker(states["Megatron"])


def drawn_from(before: dict[str, Any]) -> dict[str, Any]:
    """Returns the RNG states in ``before`` whose generators have advanced since."""
    now, drawn = get_random_numbers(), {}
    for name, state in before.items():
        if name != "other GPUs" and not (state.equal(now[name]) if type(state) is torch.Tensor else state == now[name]):
            drawn[name] = state
    return drawn


def global_generators() -> dict[str, Any]:
    """Returns the global RNG objects of torch, numpy and ``random``."""
    return {"torch": torch.default_generator, "random": random.seed.__self__, "numpy": np.random.get_state.__self__}  # type: ignore[attr-defined]


def is_generator(kind: type) -> bool:
    """Whether ``kind`` is an RNG class that `state_of` supports."""
    known = torch.Generator, random.Random, np.random.RandomState, np.random.Generator
    return issubclass(kind, known) and not issubclass(kind, random.SystemRandom)


def state_of(generator: Any) -> Any:
    """Returns the state of an RNG as compact plain data."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return version, array.array("I", words).tobytes(), gauss
    is_new = isinstance(generator, np.random.Generator)
    return _without_arrays(generator.bit_generator.state if is_new else generator.get_state(legacy=False))


def set_state(generator: Any, state: Any) -> None:
    """Restores an RNG from the result of `state_of`."""
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(array.array("I", state[1])), state[2]))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = _with_arrays(state)
    else:
        generator.set_state(_with_arrays(state))


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _without_arrays(value) for key, value in state.items()}
    return (state.dtype.str, state.tobytes()) if isinstance(state, np.ndarray) else state


def _with_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _with_arrays(value) for key, value in state.items()}
    return np.frombuffer(state[1], state[0]).copy() if isinstance(state, tuple) else state


def set_random_numbers(seed: int, step: int, rank: int) -> None:
    """Seeds the RNGs of torch, numpy and ``random`` from ``seed``, ``step`` and ``rank``."""
    mixed = mixed_seed(seed, step, rank)
    _seed_host(mixed)
    # Before CUDA has started, torch keeps the seed for later, which is too slow for each step.
    if step == BEFORE_STEPS or torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(mixed)


@contextmanager
def own_random_numbers(seed: int) -> Iterator[None]:
    """Seeds the CPU RNGs inside the block, and restores their previous state afterwards."""
    of_torch, of_python, of_numpy = torch.get_rng_state(), random.getstate(), np.random.get_state()
    try:
        _seed_host(seed)
        yield
    finally:
        torch.set_rng_state(of_torch)
        random.setstate(of_python)
        np.random.set_state(of_numpy)


def _seed_host(seed: int) -> None:
    # torch.manual_seed() takes half a millisecond without a GPU.
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)


def mixed_seed(seed: int, number: int, rank: int) -> int:
    """Hashes the arguments into a 32-bit seed, the maximum that numpy and torch's CPU generator use."""
    return zlib.crc32(struct.pack("<qqq", seed, number, rank))
