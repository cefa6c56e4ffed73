"""The two sizes of a proof, which is a test with the marker ``proof``.

Each run of the tests has its short form. ``scripts/test.sh --long`` runs the same code at its long size.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from functools import cache

from support.checkout import ROOT

SEED = int(os.environ.get("SEAMARK_SEED", "0"))
"""What a random test begins with."""
PARTS = 4
is_long = False
"""Whether pytest has the option ``--long``. tests/conftest.py sets this before the tests are loaded."""


def size[T](short: T, long: T) -> T:
    """The value for this run: a count, a time, or a list of parameters."""
    return long if is_long else short


@cache
def part() -> int:
    """Which part of each long table the short form runs: that of ``SEAMARK_PART``, or else one for each commit."""
    if "SEAMARK_PART" in os.environ:
        return int(os.environ["SEAMARK_PART"]) % PARTS
    try:
        return int(subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True).stdout, 16) % PARTS
    except (OSError, ValueError):  # A source archive has no commit.
        return 0


def cases[T](names: Iterable[T]) -> list[T]:
    """All these parameters in the long form. The short one has every fourth, and at least one."""
    names = list(names)
    return names if is_long else names[part() % len(names) :: PARTS]


def seeds(short: int, long: int) -> range:
    """So many seeds, or only the one that ``SEAMARK_SEED`` names. The short form has those of its part."""
    if "SEAMARK_SEED" in os.environ:
        return range(SEED, SEED + 1)
    return range(long) if is_long else range(long)[part() * short % long :][:short]
