"""The empty machines of the choice ``machines``, and the one place that outlives them."""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from recipes.choices import Recipe

OTHER_DISK = "/dev/shm"
"""A shared directory is never on the file system of a machine's own disk."""
LOCAL_PLACES = ("TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "XDG_CACHE_HOME")
TRAINING_SECONDS, SAVE_EVERY = 4.0, 1.0
"""A machine that will vanish trains so slowly and saves so often that it leaves a checkpoint from amid the run."""


def vanishes(recipe: Recipe) -> bool:
    """Whether a machine is lost without notice, which is what ``kill`` means on empty machines."""
    return recipe["machines"] != "same" and "kill" in (recipe["failure"], recipe["second_failure"])


@contextmanager
def checkpoint_dir(recipe: Recipe) -> Iterator[str]:
    """A new ``--checkpoint-dir`` for the jobs of one trial; empty if they need none."""
    if recipe["machines"] == "directory":
        with tempfile.TemporaryDirectory(prefix="seamark-", dir=OTHER_DISK) as directory:
            yield directory
    else:
        yield f"s3://bucket/{secrets.token_hex(8)}" if recipe["machines"] == "bucket" else ""


@contextmanager
def empty_machine(home: Path, recipe: Recipe) -> Iterator[dict[str, str]]:
    """Replaces ``home/work`` with a copy of the inputs, and yields the variables of a job that has no other files."""
    shutil.rmtree(home / "work")
    shutil.copytree(home / "inputs", home / "work")
    with tempfile.TemporaryDirectory(prefix="seamark-") as disk:
        yield dict.fromkeys(LOCAL_PLACES, disk) | ({"SEAMARK_SAVE_EVERY": str(SAVE_EVERY)} if vanishes(recipe) else {})
