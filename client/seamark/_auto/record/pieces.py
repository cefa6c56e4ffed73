"""The stored format of the bytes that a resume has taken from the script's files, and their rescue.

Each *piece* is a file with a random name, and has a description in JSON beside it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from seamark._auto.record.names import DIRECTORY, absolute

IN_RUN = "aside"
"""The folder for pieces in a run's directory."""
RESCUED = f"{DIRECTORY}.rescued"
"""The folder beside a deleted run for the pieces whose originals' folders are not on this machine."""
LONGEST_NAME = 255


class Piece(msgspec.Struct, omit_defaults=True):
    """Describes bytes that were taken from a file.

    Attributes:
        path, kept: the original, and the file that has the bytes now, both as in the run's record.
        start: the offset of the bytes in the original.
        attempt: the job and its number of restarts.
        step: the step from which the run has resumed.
        is_waiting: whether a resume has yet to decide what becomes of the piece.
        working: the working directory of the job, for a reader that has no other way to resolve the paths.
        is_foreign: whether it may have bytes of another writer, so that it is never dropped.
    """

    path: str
    kept: str
    rank: int
    at: float
    attempt: str
    start: int = 0
    step: int = 0
    is_waiting: bool = False
    working: str = ""
    is_foreign: bool = False

    def encoded(self) -> bytes:
        """Returns the description. Unlike msgspec, the json module accepts file names that are not valid UTF-8."""
        return json.dumps(msgspec.to_builtins(self)).encode()


def described_in(directory: Path) -> Iterator[Piece]:
    """Yields the pieces that have a description in ``directory``."""
    for path in sorted(directory.glob("*.json")):
        with contextlib.suppress(OSError, ValueError, msgspec.ValidationError):
            yield msgspec.convert(json.loads(path.read_bytes()), Piece)


def name_beside(path: str, ending: str) -> str:
    """Returns an unused path that adds ``ending`` to ``path``. A name that would be too long is shortened."""
    folder, name = os.path.split(path)
    for suffix in itertools.chain([ending], (f"{ending}.{number}" for number in itertools.count(2))):
        start = os.fsdecode(os.fsencode(name)[: LONGEST_NAME - len(suffix)])
        if not os.path.lexists(free := os.path.join(folder, start + suffix)):
            break
    return free


def rescue(run: str, roots: Mapping[str, str]) -> list[str]:
    """Moves the pieces out of a run's directory before that is deleted, and returns their new paths.

    A file that was moved aside as a whole gets its name back if that is free. ``roots`` resolve the paths; without
    them, the job that has taken a piece does. Raises an OSError if a piece stays.
    """
    rescued = []
    for piece in described_in(Path(run, IN_RUN)):
        known = {"$CHECKPOINTS": os.path.abspath(os.path.dirname(run)), ".": piece.working or "/nowhere", **roots}
        original = os.path.normpath(absolute(piece.path, known))
        kept = os.path.join(run, IN_RUN, os.path.basename(piece.kept))
        if not os.path.lexists(kept):
            # The piece is on another file system, near its original.
            continue
        if not os.access(os.path.dirname(original), os.W_OK):
            folder = os.path.join(os.path.dirname(run), RESCUED)
            os.makedirs(folder, exist_ok=True)
            original = os.path.join(folder, os.path.basename(original))
        if os.path.lexists(original) or not piece.is_waiting:
            original = name_beside(original, f".before-step-{piece.step}")
        rescued.append(shutil.move(kept, original))
    return rescued
