"""Reads the falls and stops of a trial from its terminal, and knows which causes a recipe gives for them."""

from __future__ import annotations

import re
from typing import NamedTuple

from recipes.choices import Recipe, writers_in

RUNGS = {"the start of the epoch": "anchor", "a replay": "replay", "the script's own checkpoint": "own resume"}
"""The rungs that a run can fall to, by the terminal's words for them."""
_ITERATORS = r"generator|iterator|cycle|\bside\b"
OBSTACLES = {
    ("side_data", "cycled"): _ITERATORS,
    ("side_data", "cycled_kept"): _ITERATORS,
    ("side_data", "dunder_next"): _ITERATORS,
    ("side_data", "bound_next"): _ITERATORS,
    ("side_data", "queue"): r"thread|queue",
    ("side_data", "process"): r"process|child|queue",
    ("memory", "t_strings"): r"\bmemory\b|Template",
}
"""The choices whose state no snapshot has to hold, and what a message about each has to name."""
OPEN_WRITERS = {
    "gzip_kept": r"\bkept-\S+\.gz|(?i:gzip)",
    "zip_kept": r"\bkept-\S+\.zip|ZipFile",
    "parquet_kept": r"\bkept-\S+\.parquet|ParquetWriter",
    "hdf5_kept": r"\bkept-\S+\.h5|h5py",
}
"""The writers that no resume can continue, and what a message about each has to name."""


class Fall(NamedTuple):
    rung: str
    message: str


def obstacles_of(recipe: Recipe) -> list[str]:
    """A pattern for each true cause of a fall or a stop that the recipe has."""
    return _obstacles_in_state(recipe) + [OPEN_WRITERS[name] for name in writers_in(recipe) & OPEN_WRITERS.keys()]


def has_true_cause(fall: Fall, recipe: Recipe) -> bool:
    """State that is not saved may show only as a difference in a repeated step, but an open file has to be named."""
    return bool(_obstacles_in_state(recipe)) or any(re.search(each, fall.message) for each in obstacles_of(recipe))


def _obstacles_in_state(recipe: Recipe) -> list[str]:
    found = [pattern for (name, value), pattern in OBSTACLES.items() if recipe[name] == value]
    is_kept = recipe["source"].endswith("generator") or recipe["iterator"] == "kept"
    if recipe["prefetch"] != "no" and is_kept:
        found.append(_ITERATORS)
    if recipe["evaluation"] == "start" and recipe["evaluation_data"] == "kept":
        # The top of an epoch takes batches from a generator that outlives the epochs.
        found.append(_ITERATORS)
    if recipe["data_state"] in ("relabelled", "resampled") and _has_lasting_workers(recipe):
        # Such workers have a copy of the dataset from before its latest change.
        found.append(r"loader|worker")
    if recipe["change"] == "code" and recipe["place"] == "package":
        # The edit of an installed package shows only in the repeated steps.
        found.append(r"differs")
    return found


def _has_lasting_workers(recipe: Recipe) -> bool:
    keeps_iterator = recipe["loop"] == "next" or recipe["iterator"] != "no"
    return recipe["workers"] == "persistent" or (recipe["workers"] == "yes" and keeps_iterator)


def falls_in(text: str) -> list[Fall]:
    found = re.finditer(f"the run falls back to ({'|'.join(RUNGS)}).*", text)
    return [Fall(RUNGS[each[1]], each[0]) for each in found]


def reason_in(text: str) -> str:
    """Why the last job in the text has stopped, without the advice that follows."""
    reasons = re.findall(r"^(.*)\. The state (?:of step \d+ )?is kept", text, flags=re.MULTILINE)
    return reasons[-1] if reasons else text.strip().rpartition("\n")[2]
