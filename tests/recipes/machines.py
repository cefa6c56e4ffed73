"""The empty machines of the choice ``machines``, and the one place that outlives them."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from recipes.choices import Recipe
from recipes.hosts import Host

OTHER_DISK = "/dev/shm"
"""A shared directory is never on the file system of a machine's own disk."""
LOCAL_PLACES = ("TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME", "XDG_CACHE_HOME")
TRAINING_SECONDS, SAVE_EVERY = 4.0, 1.0
"""A machine that will vanish trains so slowly and saves so often that it leaves a checkpoint from amid the run."""


def vanishes(recipe: Recipe) -> bool:
    """Whether a machine is lost without notice, which is what ``kill`` means on empty machines.

    With ``foreign_line=after_kill``, it comes back with its working directory.
    """
    if recipe["cut_save"] != "no" or recipe["foreign_line"] == "after_kill":
        return True
    return recipe["machines"] != "same" and "kill" in (recipe["failure"], recipe["second_failure"])


@contextmanager
def checkpoint_dir(recipe: Recipe) -> Iterator[str]:
    """A new ``--checkpoint-dir`` for the jobs of one trial; empty if they need none."""
    if recipe["machines"] == "directory":
        with tempfile.TemporaryDirectory(prefix="seamark-", dir=OTHER_DISK) as directory:
            yield directory
    elif recipe["machines"] == "bucket":
        # Otherwise the job would ask the real service.
        assert os.environ.get("AWS_ENDPOINT_URL", "").startswith("http://127.0.0.1:"), "no local bucket is running"
        yield f"s3://bucket/{secrets.token_hex(8)}"
    else:
        yield ""


def variables_of(disk: str, recipe: Recipe) -> dict[str, str]:
    """The variables of a job that keeps its local files in this directory."""
    return dict.fromkeys(LOCAL_PLACES, disk) | ({"SEAMARK_SAVE_EVERY": str(SAVE_EVERY)} if vanishes(recipe) else {})


@contextmanager
def unused_host(home: Path, recipe: Recipe) -> Iterator[Host]:
    """The host of a job that nobody else works on. An empty machine has only a copy of the inputs in ``home/work``."""
    if recipe["machines"] != "same":
        shutil.rmtree(home / "work")
        shutil.copytree(home / "inputs", home / "work")
    elif not vanishes(recipe) and recipe["shell"] == "no":
        # Only a job with daemons of its own needs places for their files.
        yield Host(home / "work", {})
        return
    with tempfile.TemporaryDirectory(prefix="seamark-") as disk:
        yield Host(home / "work", variables_of(disk, recipe))
