"""Keeps the history of a run up to date while no command of its job does, as after ``--detach`` or a logout.

A short process writes each update. It needs the job's account, umask and bucket keys, and its storage may hang.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import pickle
import pwd
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from msgspec import Struct

from seamark._protocol.messages import Incidents, JobSpec, Report, ReportRequest
from seamarkd.common.job_facts import AFTER_A_CHANGE, UPDATE_EVERY, JobFacts, given_location, reports_of
from seamarkd.common.jobs import ENDED
from seamarkd.config.shared_suite import guest_id
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.storage.account_table import page
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import DatabaseFileError

log = logging.getLogger(__name__)

WRITER = "seamarkd.cli.run.history_writer"
"""The program that gets pickled `JobFacts` as its input."""
FOR_PYTHON = ("PYTHON", "LD_", "HOME")
"""The beginnings of the only variables of this daemon that the writer gets. Others may have its passwords."""
WRITE_TIMEOUT = 15.0
COMMAND_FIRST = AFTER_A_CHANGE + 2.0
"""Seconds for which a change is left to a command that has recorded this job before."""
REFRESH_EVERY = 5 * UPDATE_EVERY


class Entry(Struct):
    """What is recorded of a job.

    Attributes:
        spec: the job's specification with its environment, which the cluster deletes when the job ends.
        sign: the result of `_sign` at the last update, whose time is ``updated_at``.
        due_at: when the coordinator writes the change that it has noticed; infinite if there is none.
    """

    job: Job
    spec: JobSpec
    directory: str = ""
    sign: object = None
    updated_at: float = -math.inf
    due_at: float = math.inf
    has_command: bool = False
    is_writing: bool = False


class RunHistories:
    """Writes the histories of a standing cluster's jobs that are out of date.

    Args:
        save_accounts: stores the accounts of all jobs in ``database``, whose thread is ``disk``.
    """

    def __init__(self, database: Store, disk: ThreadPoolExecutor, save_accounts: Callable[[], Awaitable[None]]) -> None:
        self._database = database
        self._disk = disk
        self._save_accounts = save_accounts
        self._entries: dict[str, Entry] = {}
        """By submission id, because a new job may take the name of one whose end is not recorded yet."""

    def recorded_by_command(self, now: float, job: Job) -> None:
        """Notes that the job's command records its present state."""
        if entry := self._entry_of(job):
            entry.has_command = True
            _mark_updated(entry, now)

    def take_due(self, now: float, jobs: Iterable[Job], *, is_last_chance: bool = False) -> list[Entry]:
        """Returns the entries for which the caller has to call `write`."""
        for job in jobs:
            self._entry_of(job)
        due = []
        for submission, entry in list(self._entries.items()):
            job = entry.job
            entry.directory = next(reversed(job.saves.trainings), entry.directory)
            has_history = job.generation >= 0 and (entry.directory or given_location(entry.spec))
            has_changed = _sign(job) != entry.sign
            if entry.is_writing:
                continue
            if job.state in ENDED and not (has_history and has_changed):
                del self._entries[submission]
            elif has_history and (has_changed or now - entry.updated_at > REFRESH_EVERY):
                entry.due_at = min(entry.due_at, now + (COMMAND_FIRST if entry.has_command else 0.0))
                if now >= entry.due_at or is_last_chance:
                    _mark_updated(entry, now)
                    entry.is_writing = True
                    due.append(entry)
        return due

    async def write(self, entry: Entry) -> None:
        """Updates the history of a job's run. An error is only logged."""
        try:
            async with asyncio.timeout(WRITE_TIMEOUT):
                await _run_writer(await self._facts(entry), entry.job.origin.user)
        except (DatabaseFileError, OSError, KeyError) as error:
            log.warning("the history of job %s is not up to date: %r", entry.spec.name, error)
        finally:
            entry.is_writing = False

    def _entry_of(self, job: Job) -> Entry | None:
        submission = job.origin.submission
        if job.state not in ENDED:
            # A restored coordinator may have rebuilt the job.
            self._entries.setdefault(submission, Entry(job, job.spec)).job = job
        return self._entries.get(submission)

    async def _facts(self, entry: Entry) -> JobFacts:
        job = entry.job
        origin = job.origin
        await self._save_accounts()
        loop = asyncio.get_running_loop()
        since = max(origin.began_at, 0.0)
        reports = await loop.run_in_executor(self._disk, reports_of, origin.submission, since, self._page)
        found = job.incidents.incidents
        dates = [job.incident_dates.get(incident.number, -1.0) for incident in found]
        incidents = Incidents(0, job.spec.name, found, dates, job.checks.kept)
        present = status(job, time.monotonic())
        return JobFacts(entry.spec, origin.submission, origin.began_at, entry.directory, present, incidents, reports)

    def _page(self, make: Callable[[int], ReportRequest]) -> Report:
        return page(make(0), self._database, time.time())


def _sign(job: Job) -> object:
    """Returns a value that changes with each event that the history should have soon."""
    return job.state in ENDED, job.incidents.count, job.checks.summary().latest


def _mark_updated(entry: Entry, now: float) -> None:
    entry.sign = _sign(entry.job)
    entry.updated_at = now
    entry.due_at = math.inf


async def _run_writer(facts: JobFacts, guest: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", WRITER),
        stdin=asyncio.subprocess.PIPE,
        env={name: value for name, value in os.environ.items() if name.startswith(FOR_PYTHON)},
        cwd="/",
        umask=facts.spec.umask,
        **_account_of(guest),
    )
    try:
        await process.communicate(pickle.dumps(facts))
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def _account_of(guest: str) -> dict[str, Any]:
    """Returns the arguments with which a process runs as a guest, which only root may use; none for the owner."""
    if not guest:
        return {}
    account = pwd.getpwuid(guest_id(guest))
    groups = os.getgrouplist(account.pw_name, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": groups}
