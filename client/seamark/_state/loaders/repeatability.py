"""Finds out why a loader gives other batches each time that it loads the same ones.

No run repeats such batches, so a resume that gets other ones has lost nothing. But a loader also gives other batches if
it keeps a state that has changed between the two loads, and that state is lost.
"""

from __future__ import annotations

import enum
import os
import random
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple


class Variation(enum.Enum):
    """What differs between two loads of a batch."""

    UNEXPLAINED = enum.auto()
    """Nothing, or what a state may have caused."""
    STAMPS = enum.auto()
    """Only numbers, strings and small vectors, such as time stamps."""
    UNSEEDED = enum.auto()
    """What has been drawn from a generator without a seed."""


class Load(NamedTuple):
    """One load of a loader's first batch.

    Attributes:
        whole, data: the digests of all of the batch, and of its arrays without small vectors.
        has_new_workers: whether the batch is from workers that were started for it, and so have no earlier state.
    """

    whole: int
    data: int
    has_new_workers: bool


def variation_of(load: Callable[[], Load], *, has_workers: bool) -> Variation:
    """Calls ``load`` twice, and compares the results."""
    first = load()
    # Starting a process reads entropy too.
    second, has_read_entropy = (load(), False) if has_workers else _watched(load)
    if first.whole == second.whole:
        return Variation.UNEXPLAINED
    if has_read_entropy or second.has_new_workers:
        return Variation.UNSEEDED
    return Variation.STAMPS if first.data == second.data else Variation.UNEXPLAINED


def _watched(load: Callable[[], Load]) -> tuple[Load, bool]:
    """Returns the result of ``load``, and whether it has seeded a generator with what no other process gets."""
    has_read_entropy = False

    def watch(frame: FrameType, event: str, function: Any) -> None:
        nonlocal has_read_entropy
        if event == "c_call":
            is_of_torch = getattr(function, "__qualname__", "") == "Generator.seed"
            has_read_entropy |= is_of_torch or function is os.urandom or function is time.time_ns
        elif event == "call" and frame.f_code is random.Random.seed.__code__:
            has_read_entropy |= frame.f_locals["a"] is None

    before = sys.getprofile()
    sys.setprofile(watch)
    try:
        result = load()
    finally:
        sys.setprofile(before)
    return result, has_read_entropy
