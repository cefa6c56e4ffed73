"""The two sizes of a proof, which is a test with the marker ``proof``.

Each run of the tests has its short form. ``scripts/test.sh --long`` runs the same code at its long size.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")

SEED = int(os.environ.get("SEAMARK_SEED", "0"))
"""What a random test begins with."""
is_long = False
"""Whether pytest has the option ``--long``. tests/conftest.py sets this before the tests are loaded."""


def size(short: T, long: T) -> T:
    """The value for this run: a count, a time, or a list of parameters."""
    return long if is_long else short


def cases(names: Iterable[str]) -> list[str]:
    """All these parameters in the long form, and every fourth in the short one."""
    return list(names)[:: size(4, 1)]


def seeds(short: int, long: int) -> range:
    """So many seeds, or only the one that ``SEAMARK_SEED`` names."""
    return range(SEED, SEED + (1 if "SEAMARK_SEED" in os.environ else size(short, long)))
