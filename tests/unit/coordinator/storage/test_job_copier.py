"""When the coordinator makes the copies of a job (``--books``)."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import StoreAddress
from seamarkd.coordinator.model.effects import CopyResult, Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.storage.job_copier import JobCopier
from seamarkd.coordinator.storage.job_copies import copy_path, record_in
from support.coordinator_stores import OpenStore
from support.job_specs import job_spec

SPEC = job_spec()
RUNNING = JobRecord(SPEC, "RUNNING", 0, 0, 0, 0, "", [], StoreAddress(), "", 0, [], "a")


async def copied(open_store: OpenStore, *records: JobRecord) -> list[CopyResult]:
    """The results of a coordinator that commits and copies these records in turn, and then ends."""
    tried: list[CopyResult] = []
    with open_store() as database, ThreadPoolExecutor(1) as disk:
        copier = JobCopier(database, disk, tried.append)
        for record in records:
            database.commit([Persist(record, ())])
            await copier.resume(record)
        await copier.close()
    return tried


@pytest.mark.parametrize(
    ("there", "made"), [("RUNNING", True), ("SUCCEEDED", False), ("", False)], ids=["behind", "whole", "removed"]
)
def test_a_restarted_coordinator_copies_an_ended_job_only_if_its_copy_lacks_the_end(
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


def test_the_coordinator_makes_a_last_copy_when_it_ends(open_store: OpenStore, tmp_path: Path) -> None:
    running = replace(RUNNING, books=str(tmp_path))
    asyncio.run(copied(open_store, running, replace(running, iteration=7)))
    found = record_in(copy_path(tmp_path, "job"), "job")
    assert found is not None
    assert found.iteration == 7
