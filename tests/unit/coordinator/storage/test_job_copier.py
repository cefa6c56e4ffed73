"""When copies of a job's books are made."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark.protocol.messages import StoreAddress
from seamarkd.coordinator.model.effects import CopyResult, Persist
from seamarkd.coordinator.model.job import JobRecord
from seamarkd.coordinator.storage.job_copier import JobCopier
from seamarkd.coordinator.storage.job_copies import copy_path, record_in
from support.coordinator_stores import OpenStore
from support.job_specs import job_spec

SPEC = job_spec()
RUNNING = JobRecord(SPEC, "RUNNING", 0, 0, 0, 0, "", [], StoreAddress(), "", 0, [], "a")


async def copied(open_store: OpenStore, *records: JobRecord) -> list[CopyResult]:
    """How the copies went that a daemon has made: of each record in turn, and at its end."""
    tried: list[CopyResult] = []
    with open_store() as manifest, ThreadPoolExecutor(1) as disk:
        copier = JobCopier(manifest, disk, tried.append)
        for record in records:
            manifest.commit([Persist(record, ())])
            await copier.resume(record)
        await copier.close()
    return tried


@pytest.mark.parametrize(
    ("there", "made"), [("RUNNING", True), ("SUCCEEDED", False), ("", False)], ids=["behind", "whole", "removed"]
)
def test_a_start_makes_up_for_the_last_copy_of_a_job_that_has_ended(
    open_store: OpenStore, tmp_path: Path, there: str, made: bool
) -> None:
    running = replace(RUNNING, books=str(tmp_path))
    ended = replace(running, state="SUCCEEDED")
    if there:
        asyncio.run(copied(open_store, running))
    if there == "SUCCEEDED":
        asyncio.run(copied(open_store, ended))
    tried = asyncio.run(copied(open_store, ended))
    assert tried == [CopyResult("job", ended=True)] * made
    found = record_in(copy_path(tmp_path, "job"), "job")
    assert (found.state if found else "") == ("SUCCEEDED" if there else "")


def test_the_end_of_the_daemon_makes_the_last_copy(open_store: OpenStore, tmp_path: Path) -> None:
    running = replace(RUNNING, books=str(tmp_path))
    asyncio.run(copied(open_store, running, replace(running, iteration=7)))
    found = record_in(copy_path(tmp_path, "job"), "job")
    assert found is not None
    assert found.iteration == 7
