"""Writes the files that the sources in templates/data.py.jinja and habits.py.jinja read."""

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
SIDE_LINES = 2000
"""More than any script has steps or rows, and larger than a file's buffer."""


def epoch_length(recipe: Recipe) -> int:
    """The batches in an epoch of a custom loop, unless a loader decides it."""
    return 15 if recipe["rollback"] == "long" else 25 if recipe["snapshots"] == "rare" else 5


def write_inputs(directory: Path, recipe: Recipe) -> None:
    chance = random.Random(0)

    def batch() -> list[float]:
        return [chance.gauss(0, 1) for _ in range(NUMBERS_IN_BATCH)]

    def text(lines: int) -> str:
        return "".join(" ".join(f"{number:+.4f}" for number in batch()) + "\n" for _ in range(lines))

    _write_inputs_of_habits(directory, recipe)
    for number in range(3):
        if "file" in recipe["source"]:
            (directory / f"corpus-{number}.txt").write_text(text(CORPUS_LINES))
            (directory / f"part-{number}.txt").write_text(text(epoch_length(recipe)))
        elif "memmap" in recipe["source"]:
            batches = (array.array("f", batch()).tobytes() for _ in range(SHARD_BATCHES))
            (directory / f"shard-{number}.bin").write_bytes(b"".join(batches))


def _write_inputs_of_habits(directory: Path, recipe: Recipe) -> None:
    numbers = [f"{number % 17 / 17:.3f}\n" for number in range(SIDE_LINES)]
    if recipe["side_data"] == "many_files":
        (directory / "sensors").mkdir()
        for number in range(300):
            (directory / f"sensors/{number}.txt").write_text("".join(numbers[number : number + 100]))
    elif recipe["side_data"] == "utf_16":
        (directory / "side.txt").write_text("".join(numbers), encoding="utf-16", newline="\r\n")
    elif recipe["side_data"] == "csv_rows":
        (directory / "side.csv").write_text("".join(["value\n", *numbers]), newline="\r")
    if recipe["change"] == "config_in_job":
        (directory / "config.json").write_text('{"gain": 1.0}\n')
    elif recipe["change"].endswith("data"):
        (directory / "scales.txt").write_text("1.00\n" * SIDE_LINES)
