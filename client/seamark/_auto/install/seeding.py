"""Gives each process of a rank the same seed, so that an unseeded script splits its data as before a failure.

It also notices the generators that this seed does not reach.
"""

from __future__ import annotations

import os
import random
import sys
import zlib
from typing import Any

from seamark._base.after_import import AfterImport
from seamark._base.environment import AUTO_RESUME
from seamark._base.patching import patch
from seamark._base.user_code import is_training_file
from seamark._worker.errors.suspects import SUSPECTS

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


def watch_new_generators() -> None:
    """Tells the check of a resume when the script makes a generator of NumPy without a seed. No run repeats that."""
    module = sys.modules["numpy.random"]
    original = module.default_rng
    pid = os.getpid()

    def default_rng(seed: Any = None) -> Any:
        caller = sys._getframe().f_back
        if seed is None and caller and os.getpid() == pid and is_training_file(caller.f_code.co_filename):
            SUSPECTS.add_unseeded(f"default_rng() in {os.path.basename(caller.f_code.co_filename)}")
        return original(seed)

    patch(module, "default_rng", default_rng)


def _seed() -> int:
    return zlib.crc32(f"{_adopted or os.environ.get(AUTO_RESUME)} {_rank}".encode(errors="replace"))
