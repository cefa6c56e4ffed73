"""Loads the previous run of a job's name: from the database, or from a copy (``--books``) if that is newer."""

from __future__ import annotations

import asyncio
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from seamark._protocol.messages import SubmitJob
from seamarkd.common.host_clock import this_clock
from seamarkd.coordinator.model.jobs.record import JobRecord, on_clock, over
from seamarkd.coordinator.shards.resume import PreviousRun
from seamarkd.coordinator.storage.job_copies import check, clock_of, copy_path, is_newer, previous_runs, record_in
from seamarkd.coordinator.storage.store import Store


async def load_previous_run(database: Store, disk: ThreadPoolExecutor, request: SubmitJob) -> PreviousRun | None:
    """Loads the previous run with the submitted job's name, or returns None if there was none.

    Raises:
        DatabaseFileError, OSError, sqlite3.Error: the previous run can't be read, or copies can't be written to the
            requested directory.
    """
    run, job = asyncio.get_running_loop().run_in_executor, request.spec.name
    own, copied = await run(disk, database.job, job), None
    if request.books:
        await asyncio.to_thread(check, request.books, job)
        copied = await asyncio.to_thread(record_in, copy_path(request.books, job), job)
    runs = previous_runs(own, copied)
    if request.resume == "never":
        latest = own or copied
        return None if latest is None else PreviousRun(latest.state, [], {}, [], runs)
    if copied is not None and is_newer(copied, own):
        local = database.temporary(f"{job}.adopted")
        try:
            found = await asyncio.to_thread(_fetch, copy_path(request.books, job), local, job)
            now = time.monotonic()
            ended = over(on_clock(found, this_clock()), now)
            await run(disk, database.adopt, local, ended, now - clock_of(local, found))
        finally:
            local.unlink(missing_ok=True)
    earlier = await run(disk, database.previous_run, job)
    return None if earlier is None else replace(earlier, previous_runs=runs)


def _fetch(copy: Path, local: Path, job: str) -> JobRecord:
    """Copies a file from the storage, with its time, and returns the record in it."""
    shutil.copyfile(copy, local)
    shutil.copystat(copy, local)
    found = record_in(local, job)
    assert found is not None
    return found
