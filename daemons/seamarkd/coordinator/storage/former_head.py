"""Keeps a former head from running its jobs a second time, after another host has restored its database.

``seamark restore`` leaves a note beside the copies. The coordinator whose copies they are looks for it when it starts.
A note from a time at which this coordinator was alive does not count: somebody has only tried out the copy.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import time
from asyncio.subprocess import DEVNULL, PIPE
from contextlib import suppress
from pathlib import Path

from seamarkd.config.settings import SettingsError
from seamarkd.coordinator.storage.backup_schedule import KILL_TIMEOUT
from seamarkd.coordinator.storage.head_copies import NAME, NAME_FILE, copies_in, known_name

log = logging.getLogger(__name__)

STORAGE_TIMEOUT = 2.0
"""Seconds that the start waits for the storage of the copies. An answer usually takes milliseconds."""

COPY = re.compile(rf"seamark-({NAME.pattern})\.(?:newest|previous)\.db", re.ASCII)
NOTE = re.compile(r"(\S+) (\d{1,12})")
"""Matches a restore marker file: the host that restored a copy, and the Unix time at which it did."""


def leave_note(copy: Path) -> str:
    """Notes beside a copy that this host has restored it. Returns why that failed; empty if it did not.

    Args:
        copy: a file that ``seamark restore`` has used. If it has another name than the copies have, nothing is noted.
    """
    found = COPY.fullmatch(copy.name)
    if found is None:
        return ""
    note = copies_in(copy.parent, found[1]).note
    try:
        note.write_text(f"{socket.gethostname()} {time.time():.0f}\n")
    except OSError as error:
        return f"can't write {note}: {error.strerror}"
    return ""


async def refuse_if_restored(database: Path, directory: str) -> None:
    """Refuses to start if another host has restored this database since this coordinator was last alive.

    Args:
        database: the path of the database.
        directory: where its copies go; empty if it makes none.

    Raises:
        SettingsError: another host is the head. The message says what to do.
    """
    name_file = database.with_suffix(NAME_FILE)
    name = ""
    if directory:
        with suppress(OSError):  # the first copy tells what is wrong with this file
            name = known_name(name_file)
    if not name:
        return
    note = copies_in(Path(directory), name).note
    restored = NOTE.fullmatch(await _read(note))
    # The copier touches the file with the name every few minutes.
    if restored is None or int(restored[2]) <= name_file.stat().st_mtime:
        return
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(int(restored[2])))
    advice = (
        f"this host was the head, but {restored[1]} has restored its database at {when}. If {restored[1]} is the head "
        "now, write this host into HOSTFILE below it and run scripts/cluster-up.sh. If that was only a test, remove "
        f"{note} and run seamark up"
    )
    raise SettingsError([advice])


async def _read(path: Path) -> str:
    """The text of a file on a network share. Another process reads it, because the share may hang."""
    reader = await asyncio.create_subprocess_exec("cat", str(path), stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
    try:
        text, _ = await asyncio.wait_for(reader.communicate(), STORAGE_TIMEOUT)
    except TimeoutError:
        with suppress(ProcessLookupError):
            reader.kill()
        # The kernel may not end a process that waits for a network share.
        await asyncio.wait([asyncio.ensure_future(reader.wait())], timeout=KILL_TIMEOUT)
        log.warning("%s has not answered for %g s: skipping the check for a newer head", path.parent, STORAGE_TIMEOUT)
        return ""
    return text.decode(errors="replace").strip()
