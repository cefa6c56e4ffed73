"""Backs up the coordinator's SQLite file regularly, and copies the backups to the directory ``coordinator.copies``.

The coordinator never waits for that directory. If copies fail, its status says since when there is no new one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from concurrent.futures import Executor
from pathlib import Path
from typing import Protocol

from seamarkd.coordinator.storage.head_copies import NAME_FILE, own_name
from seamarkd.errors import DatabaseFileError

log = logging.getLogger(__name__)

FIRST_BACKUP = 1.0
"""Seconds from the start until the first backup, so that the first jobs don't wait for it."""
BACKUP_INTERVAL = 300.0
"""Seconds between two backups of the database, if it has changed."""
BACKUP_AFTER_END = 10.0
"""Seconds after the end of a job in which a backup may still have its environment."""
SLOW = 30.0
"""Seconds after which a copy that is still being written counts as failed. It may still succeed."""
CLOSE_TIMEOUT = 3.0
"""Seconds that the coordinator waits for the final copy at shutdown."""
KILL_TIMEOUT = 0.5
"""Seconds to wait for the end of a killed process."""


class HeadCopier:
    """Copies the newest backup of the database whenever there is a new one.

    Args:
        database: the path of the database.
        directory: where the copies go.

    Attributes:
        trouble: since when no copy was made, and why; empty if the last one succeeded.
        process: the process that writes a copy now, or has written the last one.
    """

    def __init__(self, database: Path, directory: str) -> None:
        self.trouble = ""
        self.process: Process | None = None
        self._name_file = database.with_suffix(NAME_FILE)
        self._directory = directory
        self._copied: tuple[int, int] | None = None
        """Inode and time of the backup that was copied last."""
        self._last = time.time()
        """When the last copy was complete; at first the start of this coordinator."""
        self._task: asyncio.Task[None] | None = None

    def update(self, backup: Path) -> None:
        """Copies this backup in the background, if it is a new one and no earlier copy is still being written."""
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._copy(backup))

    async def close(self, backup: Path) -> None:
        """Makes the final copy at shutdown, and abandons it after ``CLOSE_TIMEOUT`` seconds."""
        deadline = time.monotonic() + CLOSE_TIMEOUT
        if self._task is not None:
            await asyncio.wait([self._task], timeout=CLOSE_TIMEOUT)
        self.update(backup)
        assert self._task is not None
        _, late = await asyncio.wait([self._task], timeout=max(0.0, deadline - time.monotonic()))
        if late:
            log.error("the last copy of the database to %s was not finished", self._directory)
            self._task.cancel()
            await asyncio.wait(late)
        if self.process is not None and self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self.process.kill()
            # The kernel may not end a process that waits for a network share.
            ended = asyncio.ensure_future(self.process.wait())
            await asyncio.wait([ended], timeout=KILL_TIMEOUT)
            ended.cancel()

    async def _copy(self, backup: Path) -> None:
        try:
            name = own_name(self._name_file)
            os.utime(self._name_file)  # ``former_head.py`` reads from its time when this head was last alive
            found = backup.stat()
            if self._copied == (found.st_ino, found.st_mtime_ns):
                return
            command = (sys.executable, "-P", "-m", "seamarkd.coordinator.storage.head_copies")
            arguments = (str(backup), self._directory, name)
            self.process = await asyncio.create_subprocess_exec(
                *command, *arguments, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE
            )
            writing = asyncio.ensure_future(self.process.communicate())
            try:
                if not (await asyncio.wait([writing], timeout=SLOW))[0]:
                    self._failed(f"the storage has not answered for {SLOW:g} s")
                _, errors = await writing
            finally:
                writing.cancel()
        except OSError as error:
            self._failed(str(error))
            return
        if self.process.returncode:
            lines = errors.decode(errors="replace").strip().splitlines()
            self._failed(lines[-1] if lines else f"exit code {self.process.returncode}")
            return
        self._copied, self._last = (found.st_ino, found.st_mtime_ns), time.time()
        if self.trouble:
            self.trouble = ""
            log.info("the database is copied to %s again", self._directory)

    def _failed(self, why: str) -> None:
        since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self._last))
        before, self.trouble = self.trouble, f"no copy of the database in {self._directory} since {since}: {why}"
        if not before:
            log.error("%s; the jobs continue, and the copy will be retried", self.trouble)


class BackedUp(Protocol):
    """The part of ``sqlite.Database`` that ``BackupSchedule`` uses."""

    path: Path

    @property
    def backups_have_old_environment(self) -> bool: ...
    @property
    def newest_backup(self) -> Path: ...
    def back_up(self) -> None: ...
    def back_up_at_end(self) -> None: ...


class Backups:
    """The regular backups of a database, as the shell sees them. This base class makes none."""

    @property
    def trouble(self) -> str:
        """A description of the current problem with backups, for the user; empty if there is none."""
        return ""

    def start_if_due(self) -> None:
        """Starts a backup in the background if it is due. Called after each commit, and each second."""

    async def close(self) -> None:
        """Finishes the backups before the coordinator ends."""


class BackupSchedule(Backups):
    """The backups of an SQLite file.

    Args:
        database: the open file.
        disk: the thread that uses it.
        copies: the directory for copies (``coordinator.copies``); empty for none.
    """

    def __init__(self, database: BackedUp, disk: Executor, copies: str) -> None:
        self._database = database
        self._disk = disk
        self._copier = HeadCopier(database.path, copies) if copies else None
        self._due = time.monotonic() + FIRST_BACKUP
        self._had_old_environment = database.backups_have_old_environment
        self._task: asyncio.Task[None] | None = None

    @property
    def trouble(self) -> str:
        """Since when the copies fail, and why."""
        return self._copier.trouble if self._copier else ""

    def start_if_due(self) -> None:
        """Starts a backup if it is due."""
        now = time.monotonic()
        has_old_environment = self._database.backups_have_old_environment
        if has_old_environment and not self._had_old_environment:
            self._due = min(self._due, now + BACKUP_AFTER_END)
        self._had_old_environment = has_old_environment
        if now >= self._due and (self._task is None or self._task.done()):
            self._due = now + BACKUP_INTERVAL
            self._task = asyncio.get_running_loop().create_task(self._back_up(self._database.back_up))

    async def close(self) -> None:
        """Waits for a running backup. If copies are configured, makes a final backup and copies it."""
        if self._task is not None:
            await self._task
        if self._copier is not None:
            await self._back_up(self._database.back_up_at_end)
            await self._copier.close(self._database.newest_backup)

    async def _back_up(self, back_up: Callable[[], None]) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._disk, back_up)
        except DatabaseFileError as error:
            log.error("%s", error)
        if self._copier is not None:
            self._copier.update(self._database.newest_backup)
