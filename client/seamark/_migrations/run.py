"""Finds the directory of a run that release 0.4.0 has started, and reads the files that preceded its record.

That release named a directory after the whole command, with its addresses and without its task of a job array. The
directory keeps its name, because the records of later jobs have the paths in it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from seamark._base.environment import LOOPS_DIRECTORY, RESUME_FROM
from seamark._worker.host.launched import checksum_of

_FORMER_NAME = "SEAMARK_FORMER_RUN_NAME"
"""Gives ranks below a launcher, which don't know the typed command, its name in 0.4.0. It is set only if needed."""


class _Index(msgspec.Struct):
    """``rank-N.json`` in the directory of a run."""

    trainings: list[tuple[str, int]] = []
    logs: list[str] = []
    seed: str = ""


def look_for_former_name(command: Sequence[str]) -> None:
    """Prepares `former_directory`. Call it in the process that has set `LOOPS_DIRECTORY` for the typed ``command``."""
    parent, identity = os.path.split(os.environ[LOOPS_DIRECTORY])
    name = f"_seamark-{checksum_of(command):08x}"
    os.environ.pop(_FORMER_NAME, None)
    if name != identity and RESUME_FROM not in os.environ and any(Path(parent).glob(f"{name}*")):
        os.environ[_FORMER_NAME] = name


def former_directory(path: str) -> str | None:
    """Returns the existing directory that 0.4.0 would have used in place of ``path``, if that is another one.

    It may also belong to a run of a later release whose command differs only in what 0.4.0 has ignored.
    """
    parent, name = os.path.split(path)
    if _FORMER_NAME in os.environ:
        identity = os.path.basename(os.environ[LOOPS_DIRECTORY])
        name = name.replace(identity, os.environ[_FORMER_NAME], 1)
    # 0.4.0 also gave a number to the first set of ranks below a launcher.
    candidates = (os.path.join(parent, f"{name}-1"), os.path.join(parent, name))
    return next((each for each in candidates if each != path and os.path.isdir(each)), None)


def events_before_record(directory: str) -> list[dict[str, Any]]:
    """Returns the indexes in a run's directory as events, in the form that the lines of a record have.

    Raises:
        ValueError: an index can't be read. The message names it.
    """
    events: list[dict[str, Any]] = []
    for path in Path(directory).glob("rank-*.json"):
        try:
            index = msgspec.json.decode(path.read_bytes(), type=_Index)
            at = path.stat().st_mtime
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise ValueError(f"{path.name} can't be read ({error})") from None
        events += [{"type": "Marked", "at": at, "path": log, "mark": "log"} for log in index.logs]
        for number, loop in enumerate(index.trainings):
            training = {"number": number, "loop": loop, "directory": f"{directory}/loop-{number + 1}"}
            events.append({"type": "TrainingStarted", "at": at, "seed": index.seed, **training})
    return events


def seed_of_fit(notes: Mapping[str, Any]) -> int | None:
    """Returns the seed in the notes of a Lightning checkpoint of ``fit``, or None if its batches are not seeded."""
    if "has_ended" in notes:
        return notes.get("seed")
    # Releases up to 0.7.0 seeded the batches of every run. 0.2.0 stored no seed, and its default was 0.
    return int(notes.get("seed", 0))


def lightning_note(directory: str) -> dict[str, Any]:
    """Returns the names of a Lightning run's logs and checkpoints, which releases up to 0.4.0 kept beside its state."""
    try:
        return dict(json.loads(Path(directory, "lightning.json").read_text()))
    except (OSError, ValueError):
        return {}
