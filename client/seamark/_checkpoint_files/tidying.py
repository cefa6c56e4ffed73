"""Cleans a checkpoint directory after a writer was killed or a disk has damaged a file.

A file is removed or renamed only if it is in a directory that Seamark has signed, or a marker proves that it is
Seamark's.
"""

from __future__ import annotations

import itertools
import os
import time
from pathlib import Path

from seamark._checkpoint_files.digests import OutOfTimeError, identity, said_before, turn
from seamark._checkpoint_files.files import claimed, fsync, marker_of, move, names_in, path_of, steps
from seamark._checkpoint_files.marks import CheckpointError
from seamark._checkpoint_files.places import places
from seamark._checkpoint_files.reading import CutError, DamagedError, OverwrittenError, examine, find_marker
from seamark._migrations.markers import leftovers
from seamark._worker.connection.notices import tell_user

QUARANTINED_KEPT = 2


def clean(directory: str | os.PathLike[str]) -> list[str]:
    """Remove the files that interrupted saves have left in a checkpoint directory.

    This removes partially written files and ``.done`` markers without a ``.pt``. Of the corrupt checkpoints that
    `prepare` has quarantined, the two newest are kept. Other programs' files and saves in progress are not affected,
    and several processes may call this function concurrently.

    Returns:
        A sentence for each removed file.

    Raises:
        OSError: a file could not be removed.
    """
    folder = Path(directory)
    report: list[str] = []
    for place in places(folder):
        names = names_in(place)
        for suffix in (".pt.tmp", ".done.tmp"):
            for step in sorted(steps(names, suffix)):
                path = path_of(place, step).with_suffix(suffix)
                with claimed(path) as state:
                    if state == "locked":
                        path.unlink()
                        report.append(f"Removed {path.name}: the save that wrote it did not finish.")
    names = names_in(folder)
    for step in sorted(steps(names, ".done") - steps(names, ".pt")):
        path = path_of(folder, step)
        if remove_lone_marker(path):
            report.append(f"Removed {marker_of(path).name}: the checkpoint that it belongs to is missing.")
    for step in sorted(steps(names, ".done.quarantined"))[:-QUARANTINED_KEPT]:
        path = path_of(folder, step).with_suffix(".pt.quarantined")
        if _remove_set_aside(path):
            report.append(f"Removed {path.name}: {QUARANTINED_KEPT} newer ones are there.")
    if report:
        fsync(folder)
    return report


def prepare(directory: str | os.PathLike[str], *, seconds: float | None = None) -> list[str]:
    """Prepare a checkpoint directory for resuming: run `clean`, and quarantine the newest checkpoints if corrupt.

    The newest checkpoint is read completely, unless a process of this host has read or written it already. If its
    content has changed, it is renamed to ``.pt.quarantined``, and the next older one is checked. One that an
    interrupted copy has cut short becomes ``.pt.cut``. Any other file that another program has written is left alone.
    With ``--checkpoint-dir`` an agent does this before it starts a worker. One process of a host reads, and the others
    wait for it.

    Args:
        directory: the checkpoint directory of one writer. It need not exist.
        seconds: the time limit for verification, after which the remaining files are not checked; None for no limit.

    Returns:
        A sentence for each file that was removed or renamed or can't be checked. With an agent, each host reports only
        once what is left as it is.

    Raises:
        OSError: the directory can't be listed, or a file can't be removed or renamed.
    """
    folder = Path(directory)
    deadline = None if seconds is None else time.monotonic() + seconds
    report = clean(folder)
    try:
        with turn(deadline):
            used = _set_damaged_aside(folder, deadline, report)
            _name_unmarked(folder, report, used=used)
    except OutOfTimeError:
        report.append(f"Left {folder} unread after {seconds:g} s: the training reads it when it resumes.")
    return report


def remove_lone_marker(path: Path) -> bool:
    """Remove a marker without its ``.pt``, unless a running save is about to add the ``.pt``."""
    marker = marker_of(path)
    if os.path.lexists(path) or not _is_marked(path):
        return False
    with claimed(marker) as state:
        if state != "locked" or os.path.lexists(path):
            return False
        marker.unlink()
    return True


def set_cut_aside(path: Path) -> Path:
    """Renames a checkpoint without its end, and its marker, and returns the new path.

    Seamark never removes these files: another program has written the checkpoint last, and may still complete it.
    """
    names = (path.with_suffix(".pt.cut" if number == 1 else f".pt.cut-{number}") for number in itertools.count(1))
    aside = next(name for name in names if not os.path.lexists(name) and not os.path.lexists(marker_of(name)))
    move(path, aside)
    fsync(path.parent)
    move(marker_of(path), marker_of(aside))
    fsync(path.parent)
    tell_user(f"{path} has lost its end, as in an interrupted copy, so its step is lost. It is now {aside.name}")
    return aside


def _is_marked(path: Path) -> bool:
    try:
        return find_marker(path) is not None
    except CheckpointError:
        return False


def _set_damaged_aside(folder: Path, deadline: float | None, report: list[str]) -> bool:
    """Set damaged checkpoints aside, from the newest down to the first valid one.

    Returns:
        Whether Seamark has ever saved here. If not, a user's own files are not worth a message.
    """
    before = len(report)
    newest = ""
    overwritten = False
    left: list[str] = []
    for step in sorted(steps(names_in(folder), ".done"), reverse=True):
        path = path_of(folder, step)
        try:
            found = os.lstat(path)
            newest = examine(path, deadline=deadline).path.name
            break
        except FileNotFoundError:
            continue
        except (DamagedError, CutError) as error:
            with claimed(path) as file, claimed(marker_of(path)) as marker:
                is_same = file == marker == "locked" and identity(os.lstat(path)) == identity(found)
                if is_same and isinstance(error, CutError):
                    report.append(f"Renamed {path.name} to {set_cut_aside(path).name}: {error}")
                elif is_same:
                    report.append(_set_aside(path, str(error)))
                    tell_user(f"{path} is damaged, so its step is lost: check the disk")
        except CheckpointError as error:
            if marker_of(path).exists():
                left.append(str(error))
                overwritten |= isinstance(error, OverwrittenError)
    used = bool(newest) or overwritten or len(report) > before
    if used and left and not said_before(left[0]):
        others = f" {len(left) - 1} older files can't be used either." if len(left) > 1 else ""
        report.append(left[0] + others)
    if len(report) > before:
        report.append(f"The newest valid checkpoint is {newest}." if newest else f"{folder} holds no valid checkpoint.")
    return used


def _set_aside(path: Path, why: str) -> str:
    """Rename a damaged checkpoint and its marker, which still proves that the checkpoint is Seamark's."""
    aside = path.with_suffix(".pt.quarantined")
    _remove_set_aside(aside)
    try:
        move(path, aside)
    except FileExistsError:
        return f"Left {path.name}, because there is a {aside.name} already: {why}"
    fsync(path.parent)
    try:
        move(marker_of(path), marker_of(aside))
    except FileExistsError:
        marker_of(path).unlink()
    fsync(path.parent)
    return f"Renamed {path.name} to {aside.name}: {why}"


def _remove_set_aside(aside: Path) -> bool:
    """Remove a checkpoint that was set aside, if its marker proves that it is Seamark's."""
    try:
        found = find_marker(aside)
    except CheckpointError:
        return False
    with claimed(aside) as state:
        if found is None or state not in ("locked", "gone"):
            return False
        if state == "locked":
            if not found[0].unchanged(os.lstat(aside), found[1]):
                return False
            aside.unlink()
            fsync(aside.parent)
        marker_of(aside).unlink(missing_ok=True)
    return state == "locked"


def _name_unmarked(folder: Path, report: list[str], *, used: bool) -> None:
    """Report once the files that look like those of a killed save. Nothing proves that they are Seamark's."""
    left: list[str] = []
    for name in leftovers(set(names_in(folder)), is_used=used):
        with claimed(folder / name, shared=True) as state:
            if state == "locked":
                left.append(name)
    if left:
        more = f" and {len(left) - 1} more" if len(left) > 1 else ""
        sentence = f"Left {left[0]}{more} without Seamark's marker: delete what your programs don't need."
        if not said_before(sentence):
            report.append(sentence)
