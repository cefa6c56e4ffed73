"""Finds the copies of jobs' records that ``seamark run --books DIR`` makes."""

from __future__ import annotations

from pathlib import Path

import click

from seamark.shortening import listed
from seamarkd.coordinator.storage.database_file import is_seamarks
from seamarkd.coordinator.storage.job_copies import copy_path


def copy_in(directory: Path, job: str) -> Path:
    """The copy of a job's records.

    Raises:
        click.UsageError: there is none; the message lists the jobs that have one.
    """
    copy = copy_path(directory, job)
    if not copy.exists() or not is_seamarks(copy):
        known = listed(sorted(one.stem for one in _copies(directory))) or "none"
        raise click.UsageError(f"--books {directory} has no records of job {job}; it has records of: {known}")
    return copy


def latest_in(directory: Path) -> str:
    """The job whose records were copied last.

    Raises:
        click.UsageError: there are none.
    """
    found = _copies(directory)
    if not found:
        raise click.UsageError(f"--books {directory} has no records of any job")
    return max(found, key=lambda one: one.stat().st_mtime).stem


def _copies(directory: Path) -> list[Path]:
    return [one for one in directory.glob("*.db") if is_seamarks(one)]
