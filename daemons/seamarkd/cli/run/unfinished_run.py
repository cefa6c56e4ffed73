"""Finds the last run of the same command if it left shards, so that a run without --name can continue it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.errors import DatabaseFileError
from seamarkd.standalone_jobs import running_coordinator

CHECKED_RUNS = 20
"""How many of a script's latest runs are checked."""


def unfinished_run(home: Path, stem: str, argv: Sequence[str], cwd: str) -> str:
    """The name of the last standalone run of this command if it left shards; else empty.

    ``home`` is the directory of all standalone jobs, and ``stem`` the beginning of the names of the script's runs.
    """
    runs = [run for run in home.glob("*/manifest.db") if run.parent.name.rpartition("-")[0] == stem]
    for run in sorted(runs, key=lambda one: one.stat().st_mtime, reverse=True)[:CHECKED_RUNS]:
        name = run.parent.name
        if running_coordinator(run.parent):
            continue
        try:
            with open_read_only(run) as books:
                record = books.job(name)
                if record is None or (record.spec.argv, record.spec.cwd) != (list(argv), cwd):
                    continue
                return name if record.state != "SUCCEEDED" and books.datasets(name) else ""
        except DatabaseFileError:
            continue  # another command uses the file, or a newer release wrote it
    return ""
