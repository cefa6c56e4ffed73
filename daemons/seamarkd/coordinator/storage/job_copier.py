"""Copies the data of jobs to the directories of ``--books``, soon after they have changed.

The copy is made on the thread that uses the database, and written to the storage on another thread. So a file system
that hangs does not delay commits. A process for each copy, as in ``backup_schedule.py``, would need over 0.1 s to
start, and the pause after a copy would be seconds instead of ``MIN_PAUSE``.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.model.effects import CopyResult
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.job_copies import copy_path, record_in, remove_incomplete, store
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError

log = logging.getLogger(__name__)

MIN_PAUSE = 0.2
"""Seconds between two copies of a job."""
RETRY = 2.0
"""Seconds after a failed copy until the next one."""
CLOSE_TIMEOUT = 5.0
"""Seconds that this daemon waits for pending copies at shutdown."""
PAUSE_FACTOR = 20
"""The pause after a copy, as a multiple of its duration. This limits copying to five percent of a CPU."""


class JobCopier:
    """Makes the copies of all jobs. ``disk`` is the thread that uses the database."""

    def __init__(self, database: Store, disk: ThreadPoolExecutor, on_result: Callable[[CopyResult], None]) -> None:
        self._database = database
        self._disk = disk
        self._on_result = on_result
        self._changed: set[str] = set()
        """Jobs whose data have changed since their last copy."""
        self._wake: dict[str, asyncio.Event] = {}
        """Per-job events that are set when there is something to copy."""
        self._at_once: dict[str, asyncio.Event] = {}
        """Per-job events that are set to cut short the pause after a copy."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._closing = False

    def changed(self, job: str, *, ended: bool) -> None:
        """Schedules a copy after a job's data has changed. An ended job is copied without a pause."""
        self._changed.add(job)
        if job not in self._tasks:
            self._wake[job], self._at_once[job] = asyncio.Event(), asyncio.Event()
            self._tasks[job] = asyncio.get_running_loop().create_task(self._copy_after_changes(job))
        self._wake[job].set()
        if ended:
            self._at_once[job].set()

    async def resume(self, record: JobRecord) -> None:
        """Continues the copies of a job after a restart of the coordinator.

        An ended job is copied only if its copy exists and does not have the end yet.
        """
        job = record.spec.name
        if record.state in ENDED:
            try:
                there = await asyncio.to_thread(record_in, copy_path(record.books, job), job)
            except (DatabaseFileError, OSError) as error:
                log.warning("the last records of %s were not copied: %s", job, error)
                return
            if there is None or there.submission != record.submission or there.state in ENDED:
                return
        self.changed(job, ended=False)

    async def close(self) -> None:
        """Makes the last copies, because the host may shut down. A copy that takes too long is cancelled."""
        self._closing = True
        for event in (*self._wake.values(), *self._at_once.values()):
            event.set()
        if self._tasks:
            _, late = await asyncio.wait(self._tasks.values(), timeout=CLOSE_TIMEOUT)
            for task in late:
                task.cancel()

    async def _copy_after_changes(self, job: str) -> None:
        wake, at_once = self._wake[job], self._at_once[job]
        while not self._closing or job in self._changed:
            if job not in self._changed:
                await wake.wait()
                wake.clear()
                continue
            self._changed.discard(job)
            at_once.clear()
            began = time.monotonic()
            result = await self._copy(job)
            self._on_result(result)
            if self._closing:
                continue
            if result.trouble:
                self._changed.add(job)
            pause = max(RETRY if result.trouble else MIN_PAUSE, PAUSE_FACTOR * (time.monotonic() - began))
            await _wait_for_first(at_once.wait(), asyncio.sleep(pause))

    async def _copy(self, job: str) -> CopyResult:
        run = asyncio.get_running_loop().run_in_executor
        try:
            made = await run(self._disk, self._database.extract, job)
            if made is None:
                return CopyResult(job)
            local, record = made
            try:
                await asyncio.to_thread(remove_incomplete, record.books, record)
                stored = await asyncio.to_thread(store, local, record.books, record)
            finally:
                local.unlink(missing_ok=True)
            return CopyResult(job, ended=stored and record.state in ENDED, superseded=not stored)
        except (DatabaseFileError, sqlite3.Error) as error:
            return CopyResult(job, str(error))
        except OSError as error:
            return CopyResult(job, error.strerror or str(error))
        except Exception as error:
            # After any error, the job goes on and the copy is tried again.
            log.exception("the records of %s could not be copied", job)
            return CopyResult(job, str(error))


async def _wait_for_first(*waits: Coroutine[Any, Any, Any]) -> None:
    """Waits until one of these has finished, and cancels the others."""
    tasks = [asyncio.ensure_future(wait) for wait in waits]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
