"""Finds, checks and loads checkpoints. Nothing here changes a file."""

from __future__ import annotations

import logging
import os
import pickle
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from seamark._base.urls import refuse_url
from seamark._checkpoint_files.digests import digest_of
from seamark._checkpoint_files.files import marker_of, names_in, path_of, step_of, steps
from seamark._checkpoint_files.marks import MARKER_LIMIT, CheckpointError, Marker, is_sha256, parse
from seamark._worker.connection.notices import report_found, tell_user

ZIP_START, ZIP_END = b"PK\x03\x04", b"PK\x05\x06"
ZIP_NAME_AT, ZIP_END_BYTES = 30, 22
"""The offset of the first entry's name in a zip archive, and the length of the archive's last record."""
FIRST_ENTRY = b"archive/data.pkl"
"""The first entry of Seamark's checkpoints. If ``torch.save`` gets a path, it names the entry after the file."""

_log = logging.getLogger("seamark.checkpoints")


class DamagedError(CheckpointError):
    """A checkpoint's content changed although no program wrote to it, which indicates disk corruption."""


class CutError(CheckpointError):
    """A checkpoint has its beginning but not its end, as after an interrupted copy."""


class OverwrittenError(CheckpointError):
    """Another program overwrote a checkpoint, so Seamark no longer owns the file."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A valid checkpoint: a ``.pt`` file that matches the size and checksum in its ``.done`` marker.

    Attributes:
        path: the ``.pt`` file.
        step: the step at which it was saved.
        size: the file size in bytes.
        sha256: digest of the file, in lower-case hexadecimal.
    """

    path: Path
    step: int
    size: int
    sha256: str


def latest(directory: str | os.PathLike[str]) -> Checkpoint | None:
    """Find the newest valid checkpoint::

        newest = seamark.checkpoints.latest("ckpt")
        if newest is not None:
            state = seamark.checkpoints.load(newest)

    If a newer one is damaged, the terminal and the log say so.

    Returns:
        The checkpoint; None if there is none.

    Raises:
        OSError: the directory exists and can't be listed.
    """
    found: Checkpoint | None = None
    refused: list[CheckpointError] = []
    for finding in _scan(Path(directory)):
        if isinstance(finding, Checkpoint):
            found = finding
            break
        refused.append(finding)
    instead = f"Using {found.path.name} instead." if found else f"{directory} holds no valid checkpoint."
    for error in refused:
        tell_user(f"{error} {instead}")
    report_found(Path(directory), found.step if found else None)
    return found


def list_valid(directory: str | os.PathLike[str]) -> list[Checkpoint]:
    """List all valid checkpoints, newest first. For each damaged one a warning is logged.

    Raises:
        OSError: the directory exists and can't be listed.
    """
    valid: list[Checkpoint] = []
    for finding in _scan(Path(directory)):
        if isinstance(finding, Checkpoint):
            valid.append(finding)
        else:
            _log.warning("%s", finding)
    return sorted(valid, key=lambda checkpoint: checkpoint.step, reverse=True)


def verify(path: str | os.PathLike[str]) -> None:
    """Verify a checkpoint by reading the whole ``.pt`` file and comparing it with its ``.done`` marker.

    Raises:
        CheckpointError: the file can't be read, does not match its marker, or has no marker.
    """
    examine(Path(path), reread=True)


def load(checkpoint: Checkpoint, map_location: Any = "cpu") -> Any:
    """Load and return the payload of a checkpoint.

    The file is loaded with ``weights_only=True``, so nothing in it is executed. Its checksum is not verified again.

    Args:
        checkpoint: a checkpoint returned by `latest` or `list_valid`, in this or another process.
        map_location: the device for the tensors, as for `torch.load`.

    Raises:
        CheckpointError: the file is missing or unreadable, its size has changed, or `torch.load` rejects it.
    """
    import torch

    advice = "Resume from what `latest` returns now."
    try:
        size = os.stat(checkpoint.path).st_size
        if size != checkpoint.size:
            raise CheckpointError(f"{checkpoint.path} is {size} bytes, not {checkpoint.size}. {advice}")
        return torch.load(checkpoint.path, map_location=map_location, weights_only=True)
    except OSError as error:
        raise CheckpointError(f"{checkpoint.path} cannot be read: {error.strerror}. {advice}") from error
    except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
        # torch's own message advises to disable weights_only.
        raise CheckpointError(f"{checkpoint.path} can't be loaded by torch without executing code. {advice}") from error


def examine(
    path: Path, *, reread: bool = False, deadline: float | None = None, needs_sha256: bool = False
) -> Checkpoint:
    """Compare a ``.pt`` file with its marker. It is hashed once per host, or again with `reread`.

    If the marker has no SHA-256, the result has one only with `needs_sha256`.

    Raises:
        CheckpointError: it does not match its marker, or can't be read.
        OutOfTimeError: it could not be hashed before the deadline.
    """
    step = step_of(path)
    found = find_marker(path)
    if found is None:
        raise CheckpointError(
            f"{path} has no marker {marker_of(path).name}: it is not a checkpoint of Seamark. Use another one."
        )
    marker, marked = found
    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            digest = (
                digest_of(file, like=marker.digest, reread=reread, deadline=deadline) if size == marker.size else None
            )
            sha256 = marker.digest if is_sha256(marker.digest) else ""
            if needs_sha256 and not sha256 and digest == marker.digest:
                file.seek(0)
                sha256 = digest_of(file)
        unchanged = marker.unchanged(os.lstat(path), marked)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}. Use an earlier one.") from error
    if digest == marker.digest:
        return Checkpoint(path=path, step=step, size=size, sha256=sha256)
    kind = "SHA-256" if is_sha256(marker.digest) else "checksum"
    what = (
        f"{path} is {size} bytes and was saved with {marker.size}"
        if digest is None
        else f"{path} has changed since it was saved: its {kind} differs from the one in its marker"
    )
    if unchanged:
        raise DamagedError(f"{what}. Use an earlier one and check the disk.")
    if is_cut(path, marker):
        raise CutError(
            f"{what}. Its end is missing, as after an interrupted copy: copy it again or use an earlier one."
        )
    raise OverwrittenError(
        f"{what}. Another program has written it since, so it stays: move it before this step is saved again."
    )


def is_cut(path: Path, marker: Marker) -> bool:
    """Whether a file begins like the checkpoint of this marker, and lacks the end without which nothing can load it.

    A copy that reserves the space first leaves the full size. Another program's complete file is never cut.
    """
    try:
        status = os.lstat(path)
        if marker.adopted or not stat.S_ISREG(status.st_mode) or status.st_size > marker.size:
            return False
        with open(path, "rb") as file:
            head = file.read(ZIP_NAME_AT + len(FIRST_ENTRY))
            file.seek(max(0, status.st_size - ZIP_END_BYTES))
            has_end = file.read().startswith(ZIP_END)
    except OSError:
        return False
    return ZIP_START.startswith(head[: len(ZIP_START)]) and FIRST_ENTRY.startswith(head[ZIP_NAME_AT:]) and not has_end


def find_marker(path: Path) -> tuple[Marker, os.stat_result] | None:
    """The marker of a ``.pt`` file, and the marker's own file status; None without a marker.

    Raises:
        CheckpointError: a file with the marker's name is not a marker, or can't be read.
    """
    marker = marker_of(path)
    try:
        with open(marker, "rb") as file:
            return parse(file.read(MARKER_LIMIT + 1)), os.fstat(file.fileno())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CheckpointError(f"{marker} cannot be read: {error.strerror}. Use an earlier one.") from error
    except ValueError as error:
        raise CheckpointError(f"{marker} is not a valid marker: {error}. Use an earlier one.") from error


def _scan(folder: Path) -> Iterator[Checkpoint | CheckpointError]:
    """Check every ``.pt`` that has a marker, newest first.

    Files that a writer removes meanwhile are skipped, and those that it adds are checked, too. Otherwise a reader that
    is slower than the writer could end with nothing.
    """
    refuse_url(folder)
    judged: set[int] = set()
    while fresh := _marked(folder) - judged:
        judged |= fresh
        for step in sorted(fresh, reverse=True):
            path = path_of(folder, step)
            try:
                yield examine(path, needs_sha256=True)
            except CheckpointError as error:
                if os.path.lexists(path) and marker_of(path).exists():
                    yield error


def _marked(folder: Path) -> set[int]:
    names = names_in(folder)
    return steps(names, ".pt") & steps(names, ".done")
