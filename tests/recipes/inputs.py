"""Writes the files that the sources in templates/data.py.jinja read."""

from __future__ import annotations

import array
import random
from pathlib import Path

from recipes.choices import Recipe

NUMBERS_IN_BATCH = 32
LINE_LENGTH = 8 * NUMBERS_IN_BATCH
"""A line is one batch. All have the same length, so that a script can also take them with ``read``."""
CORPUS_LINES = 200
"""More than any script takes from a file that it keeps open, and several times the size of the file's buffer."""
SHARD_BATCHES = 22


def epoch_length(recipe: Recipe) -> int:
    """The batches in an epoch of a custom loop, unless a loader decides it."""
    return 15 if recipe["rollback"] == "long" else 25 if recipe["snapshots"] == "rare" else 5


def write_inputs(directory: Path, recipe: Recipe) -> None:
    chance = random.Random(0)

    def batch() -> list[float]:
        return [chance.gauss(0, 1) for _ in range(NUMBERS_IN_BATCH)]

    def text(lines: int) -> str:
        return "".join(" ".join(f"{number:+.4f}" for number in batch()) + "\n" for _ in range(lines))

    for number in range(3):
        if "file" in recipe["source"]:
            (directory / f"corpus-{number}.txt").write_text(text(CORPUS_LINES))
            (directory / f"part-{number}.txt").write_text(text(epoch_length(recipe)))
        elif "memmap" in recipe["source"]:
            batches = (array.array("f", batch()).tobytes() for _ in range(SHARD_BATCHES))
            (directory / f"shard-{number}.bin").write_bytes(b"".join(batches))
