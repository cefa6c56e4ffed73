"""``seamark manifest``: prints the state of a job's shards as JSON.

The records come from the job's coordinator, or from its database if the coordinator is down.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click
import msgspec

from seamark._protocol.messages import Dataset, Datasets, DatasetsRequest, ShardEntry, ShardsPage, ShardsRequest
from seamarkd.cli.options import config_option, copies_option
from seamarkd.cli.records import Source, source_of, stored_job
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import with_all_fields
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.text import printable_json

PAGE = 5_000


@click.command()
@click.argument("job")
@click.option("--dataset", help="Only this data set.")
@copies_option
@config_option
def manifest(job: str, dataset: str | None, copies: Path | None, config: Path | None) -> int:
    """Prints the state of JOB's shards as JSON.

    Shards that were never leased are left out. JOB is a standalone or cluster job, and may still be running.
    A shard that is DONE has the number of its lease and the digest of its result. Don't use output that was written
    under another lease.

    \b
    Examples:
      seamark manifest infer-41c7 > manifest.json
      seamark manifest infer-41c7 --dataset inputs | jq '.datasets[0].shards[] | select(.state != "DONE")'
    """
    source = source_of(job, config, copies, as_operator=True)
    try:
        if not (source.address and _from_coordinator(source, job, dataset)):
            _from_file(source, job, dataset)
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    return 0


def _from_coordinator(source: Source, job: str, only: str | None) -> bool:
    """Prints the coordinator's records; False if it does not answer."""
    with DaemonClient(source.address, source.key) as coordinator:
        try:
            found = coordinator.ask(lambda n: DatasetsRequest(n, job), Datasets, ANSWER_TIMEOUT)
        except UnreachableError:
            return False
        names = [only] if only else [spec.name for spec in found.datasets]

        def pages(name: str) -> Iterator[ShardsPage]:
            first = 0
            while first >= 0:
                ask = partial(ShardsRequest, job=job, dataset=name, first=first, limit=PAGE)
                page = coordinator.ask(ask, ShardsPage, ANSWER_TIMEOUT)
                yield page
                first = page.following

        _print(job, ((page.spec, page.entries) for name in names for page in pages(name)))
    return True


def _from_file(source: Source, job: str, only: str | None) -> None:
    with stored_job(job, source) as (record, database, _):
        found = [(number, spec) for number, spec in database.datasets(job) if only in (None, spec.name)]
        if only and not found:
            raise RefusedError(f"job {job} has no data set {only}")

        def pages() -> Iterator[tuple[Dataset, list[ShardEntry]]]:
            for number, spec in found:
                first = 0
                while first >= 0:
                    entries = database.page(number, first, PAGE, living=record.state not in ENDED)
                    yield spec, entries
                    first = entries[-1].shard + 1 if len(entries) == PAGE else -1

        _print(job, pages())


def _print(job: str, pages: Iterator[tuple[Dataset, list[ShardEntry]]]) -> None:
    """Prints one JSON document page by page: a data set may have millions of shards."""
    out = sys.stdout
    out.write('{"job": ' + _json(job) + ', "datasets": [')
    current = ""
    for spec, entries in pages:
        if spec.name != current:
            out.write(("]}, " if current else "") + "\n" + _json(with_all_fields(spec))[:-1] + ', "shards": [')
            current, separator = spec.name, "\n"
        for entry in entries:
            out.write(separator + "  " + _json(entry))
            separator = ",\n"
    out.write(("]}" if current else "") + "]}\n")


def _json(value: object) -> str:
    return printable_json(msgspec.json.encode(value).decode())
