"""Finds a command's previous run if it has unfinished shards, so that it can be resumed without ``--name``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from seamarkd.cli.records import Source, stored_job
from seamarkd.common.jobs import stored_command
from seamarkd.errors import DatabaseFileError
from seamarkd.remote.errors import RefusedError
from seamarkd.standalone_jobs import running_coordinator

CHECKED_RUNS = 20
"""How many of a script's latest runs are checked."""


def unfinished_run(home: Path, stem: str, argv: Sequence[str], cwd: str) -> str:
    """Returns the name of this command's last standalone run if it has unfinished shards, or an empty string.

    ``home`` is the directory of all standalone jobs, and ``stem`` is the name prefix of the script's runs.
    """
    runs = [run for run in home.glob("*/manifest.db") if run.parent.name.rpartition("-")[0] == stem]
    for run in sorted(runs, key=lambda run: run.stat().st_mtime, reverse=True)[:CHECKED_RUNS]:
        name = run.parent.name
        if running_coordinator(run.parent):
            continue
        try:
            with stored_job(name, Source(run)) as (record, database, _):
                if stored_command(record.spec.argv) == stored_command(argv) and record.spec.cwd == cwd:
                    return name if record.state != "SUCCEEDED" and database.datasets(name) else ""
        except (DatabaseFileError, RefusedError):
            continue  # Another command uses the file, a newer release wrote it, or the job was never submitted.
    return ""
