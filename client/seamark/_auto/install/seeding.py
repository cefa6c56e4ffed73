"""Gives each process of a rank the same seed, so that an unseeded script splits its data as before a failure."""

from __future__ import annotations

import os
import random
import sys
import zlib

from seamark._base.after_import import AfterImport
from seamark._base.environment import AUTO_RESUME

_rank: object = None
_adopted = ""


def seed_as_at_first(rank: object) -> None:
    """Seeds ``random`` now, and numpy and torch as soon as they are imported."""
    global _rank
    _rank = rank
    random.seed(_seed())
    AfterImport("numpy.random", lambda: sys.modules["numpy.random"].seed(_seed())).install()
    # This seeds the GPUs too, without starting CUDA.
    AfterImport("torch", lambda: sys.modules["torch"].manual_seed(_seed())).install()


def adopt_seed(of_job: str) -> None:
    """Reseeds this process with the seed of the earlier job that it resumes. Call it before the script runs."""
    global _adopted
    if of_job and of_job != (_adopted or os.environ.get(AUTO_RESUME)):
        _adopted = of_job
        seed_as_at_first(_rank)


def _seed() -> int:
    return zlib.crc32(f"{_adopted or os.environ.get(AUTO_RESUME)} {_rank}".encode(errors="replace"))
