"""What a copy of a job's records costs (``seamark run --books``). Work since the last copy is lost with its host.

A job with so many finished shards is extracted from the coordinator's database, and written to the storage, which here
is a directory on the same disk.

\b
Examples:
  python benchmarks/copies.py --copies 1                  does it run here?
  python benchmarks/copies.py --json copies.json          all of it, with a result file
"""

from __future__ import annotations

import signal
import time
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace
from rich import box
from rich.table import Table

from harness.command import BenchmarkRun, json_option, work_directory
from harness.summary import Summary, duration
from seamark.protocol.messages import Dataset, JobSpec, StoreAddress
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord
from seamarkd.coordinator.shards.ledger import ShardRow, ShardState
from seamarkd.coordinator.shards.records import ShardChanges
from seamarkd.coordinator.storage.job_copier import MIN_PAUSE, PAUSE_FACTOR
from seamarkd.coordinator.storage.job_copies import store
from seamarkd.coordinator.storage.sqlite import Database

SHARDS = (1_000, 100_000, 1_000_000)


@click.command(help=__doc__)
@click.option("--copies", default=5, show_default=True, type=click.IntRange(1), help="Of each number of shards.")
@json_option
def main(copies: int, json_path: Path | None) -> None:
    """Measures, prints, and writes the result file."""
    run = BenchmarkRun("copies", 0, json_path)
    found: list[dict[str, Any]] = []
    with run.measuring():
        for shards in SHARDS:
            found.append(measured(shards, copies))
            run.note(f"{shards:,} shards")
    run.finish(table_of(found), {"copies": found})


def measured(shards: int, copies: int) -> dict[str, Any]:
    """The seconds that each copy took, on the database's thread and in all."""
    spec = JobSpec("job", ["t.py"], False, "python", "/", {}, 1, 1, 1, "replace", 2, "", "/tmp")
    record = JobRecord(spec, "RUNNING", 0, 0, 0, 0, "", [], StoreAddress(), "", 0, [], "submission")
    with work_directory() as home, Database(home / "coordinator.db") as database:
        record = replace(record, books=str(home))
        rows = {
            (7, shard): ShardRow(shard, ShardState.DONE, shard + 1, "", "job/0", "n0", "", b"")
            for shard in range(shards)
        }
        database.commit([Persist(record, ())], [ShardChanges("job", {7: Dataset("d", shards, 1)}, rows, {}, {})])
        extracted, whole, size = [], [], 0
        for _ in range(copies):
            began = time.perf_counter()
            made = database.extract("job")
            assert made is not None
            extracted.append(time.perf_counter() - began)
            store(made[0], str(home), record)
            whole.append(time.perf_counter() - began)
            size = made[0].stat().st_size
    return {"shards": shards, "bytes": size, "extracted": extracted, "whole": whole}


def table_of(found: list[dict[str, Any]]) -> Table:
    """All figures."""
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for heading in ("shards", "n", "MiB", "database busy", "whole copy", "max", "a copy every"):
        table.add_column(heading, justify="right", no_wrap=True)
    for result in found:
        whole = Summary.of(result["whole"])
        table.add_row(
            f"{result['shards']:,}",
            str(whole.n),
            f"{result['bytes'] / (1 << 20):.1f}",
            duration(Summary.of(result["extracted"]).p50),
            duration(whole.p50),
            duration(whole.maximum),
            duration(max(MIN_PAUSE, PAUSE_FACTOR * whole.p50) + whole.p50),
        )
    return table


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main()
