"""``seamark manifest``: prints the state of a job's shards as JSON.

The records come from the job's coordinator, or from the database that it left.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import click
import msgspec
from msgspec import Struct

from seamark.protocol.keys import Key
from seamark.protocol.messages import Dataset, Datasets, DatasetsRequest, ShardEntry, ShardsPage, ShardsRequest
from seamarkd.cli.options import books_option, config_option
from seamarkd.cli.records import copy_in, offline_records
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import with_all_fields
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.coordinator.model.job import over
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.standalone_jobs import running_coordinator
from seamarkd.views.text import printable_json

PAGE = 5_000


class Source(Struct):
    """Where the records are: at a coordinator, or in a database."""

    address: str
    """The coordinator's; empty if none runs."""
    file: Path
    key: Key | None = None
    standalone: bool = False
    """A standalone job ends with its coordinator."""
    url: str = ""
    """Of the PostgreSQL database that has the records instead of the file."""
    copy: bool = False
    """The file is a copy that ``seamark run --books`` made."""


@click.command()
@click.argument("job")
@click.option("--dataset", help="Only this data set.")
@books_option
@config_option
def manifest(job: str, dataset: str | None, books: Path | None, config: Path | None) -> int:
    """Prints the state of JOB's shards as JSON.

    Shards that were never leased are left out. JOB is a standalone job or a job of the suite, and may still be running.
    A shard that is DONE has the number of its lease and the digest of its result. Don't use output that was written
    under another lease.

    \b
    Examples:
      seamark manifest infer-41c7 > manifest.json
      seamark manifest infer-41c7 --dataset inputs | jq '.datasets[0].shards[] | select(.state != "DONE")'
    """
    home = job_directory(job)
    try:
        if books is not None:
            source = Source("", copy_in(books, job), copy=True)
        elif (home / "manifest.db").exists():
            source = Source(running_coordinator(home), home / "manifest.db", standalone=True)
        else:
            settings = load(config, os.environ, {})
            where = connectable(settings.coordinator.address)
            file, url = settings.state_directory / "coordinator.db", settings.coordinator.database
            source = Source(where, file, settings.key("operator"), url=url)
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
        names = [only] if only else [one.name for one in found.datasets]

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
    with ExitStack() as stack:
        books = stack.enter_context(offline_records(job, source.file, source.url, copy=source.copy))
        record = books.job(job)
        if record is None:
            raise RefusedError(f"there is no job {job} in {'coordinator.database' if source.url else source.file}")
        living = (over(record, time.monotonic()) if source.standalone else record).state not in ENDED
        found = [(number, spec) for number, spec in books.datasets(job) if only in (None, spec.name)]
        if only and not found:
            raise RefusedError(f"job {job} has no data set {only}")

        def pages() -> Iterator[tuple[Dataset, list[ShardEntry]]]:
            for number, spec in found:
                first = 0
                while first >= 0:
                    entries = books.page(number, first, PAGE, living=living)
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
