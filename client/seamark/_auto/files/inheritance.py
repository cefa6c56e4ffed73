"""Copies a parent's outputs to the places that a run with ``--resume-from`` has in their stead.

Such a run may write to a new folder, such as one that is named by the time. It still needs the best model and the
earlier rows that a longer run would have had there.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from seamark._auto.files import aside
from seamark._auto.files.journal import Journal, ancestors, outermost
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.writers.open_files import open_for_writing
from seamark._auto.record.events import PARENT, RunRecord, Wrote, only
from seamark._auto.record.names import DIRECTORY, STAMP, pattern_of
from seamark._base.files import UNFINISHED
from seamark._base.shown_paths import shown_path
from seamark._worker.connection.notices import some, tell_user

if TYPE_CHECKING:
    from seamark._state.schema import Metadata


class Heirloom(NamedTuple):
    """A file of the parent, and the path that it has in the new run.

    Attributes:
        size: for a log, its size at the parent's checkpoint.
        is_later: whether the parent has changed it again after that checkpoint.
    """

    source: str
    target: str
    size: int | None
    is_later: bool


def inherit(outputs: Outputs, record: RunRecord, saved: Metadata) -> tuple[dict[str, str], Metadata]:
    """Copies this rank's part of the parent's files as of the snapshot ``saved``.

    Returns:
        The result of `counterparts`, and ``saved`` with the new paths of the logs.
    """
    own: dict[str, Wrote] = {}
    for event in only(Wrote, record.read()):
        if event.job != PARENT and event.kind != "link":
            own.setdefault(record.absolute(event.path), event)
    journal = outputs.journal
    pairs = counterparts(journal, own)
    logs = {record.absolute(path): size for path, size in saved.get("logs", {}).items()}
    outputs.logs.flush()
    held = open_for_writing()
    renamed: dict[str, str] = {}
    folders: dict[str, str] = {}
    later: list[str] = []
    for each in heirlooms(pairs, journal, logs, saved.get("taken_at", math.inf)):
        # The rank that has a log open has to fill it.
        writer = own.get(each.target) or (journal.first.get(each.source) if each.size is not None else None)
        if (writer.rank if writer else 0) != record.rank or (each.size is None and each.target in held):
            continue
        try:
            _copy(each, outputs)
        except OSError as error:
            tell_user(f"this run lacks the parent's {shown_path(each.source)}, which can't be copied: {error}")
            continue
        renamed[record.portable(each.source)] = record.portable(each.target)
        if (folder := os.path.dirname(each.target)) not in own:
            folders[os.path.dirname(each.source)] = folder
        if each.is_later:
            later.append(shown_path(each.target))
    # Trainers sort their checkpoints by the times of these folders.
    for source, target in folders.items():
        with contextlib.suppress(OSError):
            shutil.copystat(source, target)
    if renamed and not record.rank:
        places = [f"{shown_path(old)} to {shown_path(pairs[old])}" for old in outermost(pairs)]
        tell_user(f"this run continues the files of its parent, which are copied from {some(places, ', from ')}")
    if later:
        tell_user(f"these files have what the parent wrote after the step of its checkpoint: {some(later, ', ')}")
    saved = saved.copy()
    saved["logs"] = {renamed.get(path, path): size for path, size in saved.get("logs", {}).items()}
    saved["log_ends"] = {renamed.get(path, path): end for path, end in saved.get("log_ends", {}).items()}
    return pairs, saved


def counterparts(journal: Journal, own: Mapping[str, Wrote]) -> dict[str, str]:
    """Maps the parent's folders and logs to those that the new run has created in their place.

    Args:
        own: the first write of each path by the new run.
    """
    new = {path: each for path, each in own.items() if each.is_new and each.kind in ("directory", "text")}
    new = {path: each for path, each in new.items() if path not in journal.first or journal.first[path].job != PARENT}
    used = set(own).union(*map(ancestors, own))
    old = {
        path: each
        for path, each in journal.first.items()
        if each.job == PARENT and each.is_new and path not in used and journal.is_changed_after(path, 0)
        if each.kind == "directory" or journal.is_log(path)
    }
    kinds = {path: _kind_of(each) for path, each in old.items()}
    pairs: dict[str, str] = {}
    for path, event in new.items():
        kind = _kind_of(event)
        if alike := {each: _likeness(old[each], event) for each in old if kinds[each] == kind and each not in pairs}:
            pairs[max(alike, key=alike.__getitem__)] = path
    # A script that is told its folder has another name for it, not only other numbers.
    old_folders, new_folders = (_folders_of_setup(each) for each in (old, new))
    if not pairs and len(old_folders) == len(new_folders) == 1:
        pairs[old_folders[0]] = new_folders[0]
    # A folder for a day also has the folders of other runs.
    renamed = (source for source, target in pairs.items() if os.path.basename(source) != os.path.basename(target))
    shared = {
        os.path.dirname(source) for source in renamed if old[source].kind == "directory" and not old[source].stage
    }
    return {source: target for source, target in pairs.items() if source not in shared}


def _kind_of(event: Wrote) -> tuple[int, str, int]:
    return pattern_of(event.path), event.kind, event.stage


def _likeness(old: Wrote, new: Wrote) -> tuple[bool, bool, float]:
    # The parent's record also has the paths of its own parent, which are older.
    return STAMP.sub("", old.path) == STAMP.sub("", new.path), old.rank == new.rank, old.at


def _folders_of_setup(writes: Mapping[str, Wrote]) -> list[str]:
    return outermost(path for path, each in writes.items() if each.kind == "directory" and not each.stage)


def heirlooms(
    pairs: Mapping[str, str], journal: Journal, logs: Mapping[str, int], snapshot_at: float
) -> Iterator[Heirloom]:
    """Yields the parent's files in ``pairs`` that existed at its checkpoint, whose ``logs`` had these sizes."""
    for root in outermost(pairs):
        for source in _files_in(root):
            place = next(each for each in (source, *ancestors(source)) if each in pairs)
            target = pairs[place] + source.removeprefix(place)
            first = journal.first.get(source)
            is_later = source not in logs and os.lstat(source).st_mtime > snapshot_at
            is_of_setup = first is not None and not journal.is_changed_after(source, 0)
            is_made_later = first.at > snapshot_at + 0.001 if first else is_later
            if not is_made_later and not (is_of_setup and os.path.lexists(target)):
                yield Heirloom(source, target, logs.get(source), is_later)


def _files_in(root: str) -> Iterator[str]:
    if os.path.isfile(root):
        yield root
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if not name.startswith(DIRECTORY))
        links = (name for name in folders if os.path.islink(f"{folder}/{name}"))
        yield from (f"{folder}/{name}" for name in sorted((*files, *links)) if not name.startswith(UNFINISHED))


def _copy(heirloom: Heirloom, outputs: Outputs) -> None:
    source, target, size, _ = heirloom
    for folder in reversed([each for each in ancestors(target) if not os.path.isdir(each)]):
        os.makedirs(folder, exist_ok=True)
        outputs.add(folder, "directory", is_new=True)
    outputs.parent_files.copied.add(target)
    outputs.make_again(target)
    is_new = not os.path.lexists(target)
    if os.path.islink(source):
        if is_new:
            os.symlink(os.readlink(source), target)
        return
    # Only this run has the target, and the script may have opened it already.
    aside.fill_from(target, source, size)
    shutil.copystat(source, target)
    first = outputs.journal.first.get(source)
    outputs.add(target, first.kind if first else "binary", is_new=is_new)
    outputs.note_sighting(target)
    if size is not None:
        outputs.logs.take_over(target)
