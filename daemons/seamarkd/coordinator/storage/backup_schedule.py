"""Backs up the coordinator's SQLite file regularly, and copies the backups to another disk."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import Executor
from typing import TYPE_CHECKING

from seamarkd.coordinator.storage.head_copier import HeadCopier
from seamarkd.errors import DatabaseFileError

if TYPE_CHECKING:
    from seamarkd.coordinator.storage.sqlite import Database

log = logging.getLogger(__name__)

FIRST_BACKUP = 1.0
"""Seconds after the start, so that the first jobs don't wait for it."""
BACKUP_INTERVAL = 300.0
"""Seconds between two backups of the database, if it has changed."""
BACKUP_AFTER_END = 10.0
"""Seconds after the end of a job in which a backup may still have its environment."""


class FileUpkeep:
    """The backups of one database.

    Args:
        database: the open file.
        disk: the thread that uses it.
        copies: the directory for copies (``coordinator.copies``); empty for none.
    """

    def __init__(self, database: Database, disk: Executor, copies: str) -> None:
        self._database = database
        self._disk = disk
        self._copier = HeadCopier(database.path, copies) if copies else None
        self._due = time.monotonic() + FIRST_BACKUP
        self._was_outdated = database.outdated
        self._task: asyncio.Task[None] | None = None

    @property
    def trouble(self) -> str:
        """Since when the copies fail, and why."""
        return self._copier.trouble if self._copier else ""

    def tend(self) -> None:
        """Starts a backup if it is due."""
        now = time.monotonic()
        outdated = self._database.outdated
        if outdated and not self._was_outdated:
            self._due = min(self._due, now + BACKUP_AFTER_END)
        self._was_outdated = outdated
        if now >= self._due and (self._task is None or self._task.done()):
            self._due = now + BACKUP_INTERVAL
            self._task = asyncio.get_running_loop().create_task(self._back_up(self._database.back_up))

    async def close(self) -> None:
        """Waits for a running backup. With copies, makes the last one."""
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
