"""Copies of the coordinator's database in another directory, for ``seamark restore`` on another host.

The directory may be a network share that hangs, and a process that waits for it can't always be killed. So each copy is
written by a process of its own: ``HeadCopier`` in ``backup_schedule.py`` runs
``python -m seamarkd.coordinator.storage.head_copies BACKUP DIRECTORY NAME``.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from seamark._base import files
from seamarkd.coordinator.storage.backups import remove_unfinished
from seamarkd.coordinator.storage.database_file import is_seamarks
from seamarkd.coordinator.storage.environment_cleanup import environments_in, has_old_environment

NAME = re.compile(r"[\w.%~-]{1,100}", re.ASCII)

PREVIOUS = "previous.db"
"""File name suffix of the older of the two copies."""
NAME_FILE = ".copies"
"""Suffix of the file next to the database that stores the unique name of this coordinator's copies."""


class HeadCopies(NamedTuple):
    """The paths of the two copies that are kept, of the one that is being written, and of a note.

    The note names the host that has restored one of them (``former_head.py``).
    """

    newest: Path
    previous: Path
    unfinished: Path
    note: Path


def copies_in(directory: Path, name: str) -> HeadCopies:
    """The copies of the coordinator with this name."""
    parts = ("newest.db", PREVIOUS, "unfinished", "restored")
    return HeadCopies(*(directory / f"seamark-{name}.{part}" for part in parts))


def own_name(path: Path) -> str:
    """Returns the unique name of this coordinator's copies, generating it on the first call.

    Args:
        path: the file that keeps the name.

    Raises:
        OSError: the file can't be read or written, or is another program's.
    """
    if name := known_name(path):
        return name
    name = f"{quote(socket.gethostname(), safe='')[:60]}-{secrets.token_hex(4)}"
    files.write(path, f"{name}\n".encode(), sync="content")
    return name


def forget_name(path: Path) -> None:
    """Deletes the stored name of the copies, so that a new one is generated. Existing copies are kept.

    Raises:
        OSError: the file can't be removed, or is another program's.
    """
    if known_name(path):
        path.unlink()


def known_name(path: Path) -> str:
    """Returns the name of the coordinator's copies as stored in ``path``; empty if there is none.

    Raises:
        OSError: the file can't be read, or is another program's.
    """
    if not path.exists():
        return ""
    known = path.read_text(errors="replace").strip()
    if known and not NAME.fullmatch(known):
        raise FileExistsError(f"{path} is not Seamark's: move it away")
    return known


def write(backup: Path, directory: Path, name: str) -> None:
    """Copies a backup to the directory. The copies there are replaced only when the new one is complete.

    Raises:
        OSError: it failed. The newest copy that was there did not change.
    """
    if not directory.is_dir():
        # Don't make the directory: if the storage is not mounted, the copies would be on this host's own disk.
        raise FileNotFoundError(f"there is no directory {directory}: make it, or mount its storage")
    copies = copies_in(directory, name)
    for path in (copies.newest, copies.previous):
        if os.path.lexists(path) and not is_seamarks(path):
            raise FileExistsError(f"{path} is not Seamark's: move it away")
    _create(copies.unfinished, backup)
    if copies.newest.exists():
        copies.newest.rename(copies.previous)
    copies.unfinished.rename(copies.newest)
    if has_old_environment(copies.previous, environments_in(backup)):
        _create(copies.unfinished, backup)
        copies.unfinished.rename(copies.previous)
    with suppress(OSError):  # some networked file systems can't sync a directory
        files.fsync(directory)


def _create(copy: Path, backup: Path) -> None:
    remove_unfinished(copy)
    # Only the owner may read a copy, because the environments of jobs may have secrets.
    files.create(copy, backup, mode=files.PRIVATE)


def main(backup: str, directory: str, name: str) -> int:
    """Copies a database backup to ``directory`` and returns the exit code. Errors go to the last line of stderr."""
    try:
        write(Path(backup), Path(directory), name)
    except OSError as error:
        print(f"{error.filename or directory}: {error.strerror}" if error.strerror else error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
