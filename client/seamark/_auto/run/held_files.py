"""Gives a run its files back if another program removes them on the way to the resume, as ``rm -rf out`` does.

Each attempt begins by *holding* the files that the run has at that time: it makes a hard link to each. So what the
user or the script has removed before is not restored. The links go when the training begins, and outlast an attempt
that is killed before. A file that can't have a hard link gets a symlink, which at least shows its loss.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import NO_OUTPUT, Journal, outermost
from seamark._auto.record.events import Event, RunRecord, Writing, only
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._auto.record.stored_records import has_peers
from seamark._base import files
from seamark._checkpoint_files.saving import writing

MOST_FILES = 20_000
"""Limits the time that the links add to a restart. One further file gets a symlink, and stands for the rest."""
TOP = "_"
"""Precedes a recorded path, which may be absolute, in the name of its link."""


class HeldFiles:
    """The links to the files of the run in the directory ``run``. The processes of a host share them."""

    def __init__(self, run: str, record: RunRecord) -> None:
        self._record = record
        working = record.absolute(".")
        # The outputs are more likely on the disk of the working directory.
        self._folder = os.path.join(working, f"{DIRECTORY}.held-{checksum(os.path.basename(run)):08x}")
        with contextlib.suppress(OSError):
            if os.stat(run).st_dev == os.stat(working).st_dev:
                # Hosts with working directories of their own have different files under the same names.
                self._folder = os.path.join(run, f"held-{os.stat(working).st_ino}" if has_peers() else "held")

    @property
    def exists(self) -> bool:
        """Whether any file is held."""
        return os.path.isdir(self._folder)

    def hold(self, paths: Iterable[str], *, copied: Collection[str] = ()) -> None:
        """Links those of ``paths`` that have no link yet. Those in ``copied`` may be rewritten in place."""
        for number, path in enumerate(paths):
            link = os.path.join(self._folder, TOP + self._record.portable(path))
            with contextlib.suppress(OSError):
                os.makedirs(os.path.dirname(link), exist_ok=True)
                if path in copied and (not os.path.exists(link) or os.path.samefile(link, path)):
                    files.write(Path(link), Path(path))
                    shutil.copystat(path, link)
                else:
                    _link(path, link, is_hard=number < MOST_FILES)
            if number == MOST_FILES:
                return

    def restore(self, journal: Journal, since: float) -> list[str]:
        """Restores the missing files, and those of the training that were created anew after the time ``since``.

        It leaves alone those that any rank has moved aside for the resume. Returns the files that are lost.
        """
        lost = []
        with self._locked():
            links = self.links()
            missing = {path for path in links.values() if not os.path.lexists(path)}
            # Another rank may be moving files. It describes each before, so this order misses none.
            set_aside = Aside(self._record).waiting(links.values())
            for link, path in links.items():
                if path in set_aside:
                    continue
                try:
                    if path in missing:
                        _put_back(link, path)
                    elif journal.is_changed_after(path, 0) and _is_replaced(link, path, since):
                        # The script may have opened the new file already.
                        shutil.copy2(link, path)
                        _link_again(path, link)
                except OSError:
                    lost.append(path)
        return sorted(lost)

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Lets the links follow the files that the block replaces or removes, so that `restore` does not undo that."""
        with self._locked():
            links = self.links()
            before = {path: _inode_of(path) for path in links.values()}
            try:
                yield
            finally:
                for link, path in links.items():
                    if _inode_of(path) != before[path]:
                        with contextlib.suppress(OSError):
                            _link_again(path, link)

    def links(self) -> dict[str, str]:
        """Maps each link to the path of its file."""
        links = files.below(self._folder)
        return {link: self._record.absolute(link.removeprefix(f"{self._folder}/{TOP}")) for link in links}

    def release(self) -> None:
        """Removes the links."""
        with self._locked():
            shutil.rmtree(self._folder, ignore_errors=True)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            # The folder may be missing, and some network file systems have no locks.
            with contextlib.suppress(OSError):
                descriptor = os.open(self._folder, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                # Another rank may be downloading the run's files.
                with writing():
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield


def files_of_training(events: list[Event], record: RunRecord) -> Iterator[str]:
    """Yields the existing files that a run has written after its setup code, and those in the folders made for them."""
    journal = Journal(events, record.absolute)
    changed = {path: each for path, each in journal.first.items() if journal.is_changed_after(path, 0)}
    recorded = {*changed, *(record.absolute(each.path) for each in only(Writing, events))}
    yield from filter(_is_plain_file, recorded)
    for top in outermost(path for path, each in changed.items() if each.is_new and each.kind == "directory"):
        for path in files.below(top):
            with contextlib.suppress(OSError):
                # An empty file may be the user's signal to the script, which the command removes on purpose.
                if path not in recorded and _is_plain_file(path) and os.path.getsize(path):
                    yield path


def _is_plain_file(path: str) -> bool:
    return os.path.isfile(path) and not os.path.islink(path) and not NO_OUTPUT.search(path)


def _link(path: str, link: str, *, is_hard: bool) -> None:
    if is_hard and files.try_link(path, link):
        return
    if os.path.exists(path):
        os.symlink(path, link)


def _link_again(path: str, link: str) -> None:
    os.unlink(link)
    _link(path, link, is_hard=True)


def _inode_of(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ino
    return None


def _is_replaced(link: str, path: str, since: float) -> bool:
    return not os.path.samefile(link, path) and os.path.getctime(path) > since


def _put_back(link: str, path: str) -> None:
    has_other_name = os.stat(link).st_nlink > 1
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if not has_other_name:
        os.link(link, path)
        return
    # The command has moved the file, as to a backup, which the run must not change.
    unfinished = os.path.join(os.path.dirname(path), f"{DIRECTORY}.unfinished")
    shutil.copy2(link, unfinished)
    os.rename(unfinished, path)
    _link_again(path, link)
