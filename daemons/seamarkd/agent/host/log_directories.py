"""Records each job's log directory in the state directory, where ``seamark logs`` looks it up.

``--log-dir`` can be any directory. The default is ``logs``, beside the file that names the log directory.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path

from seamark._base.files import write

log = logging.getLogger(__name__)

RECORD = ".seamark-log-dir"
"""Name of the file, in a job's state directory, that holds the path of its log directory and a newline."""

_unrecorded: set[tuple[str, str]] = set()
"""The jobs and log directories for which the failure was logged. Each start of a worker tries again."""


def record_log_directory(jobs_directory: Path, job: str, log_dir: str) -> None:
    """Writes down where the job's ranks write their logs.

    Args:
        jobs_directory: has a directory for each job.
    """
    record = jobs_directory / job / RECORD
    text = os.fsencode(os.path.abspath(log_dir)) + b"\n"
    try:
        if _read(record) == text:
            # If two jobs have the same name, the newer file names the later job.
            os.utime(record)
            return
        record.parent.mkdir(parents=True, exist_ok=True)
        write(record, text, sync="nothing")
    except OSError as error:
        # The default directory is found without a record.
        if Path(log_dir) != record.with_name("logs") and (job, log_dir) not in _unrecorded:
            _unrecorded.add((job, log_dir))
            log.warning("job %s: `seamark logs` will not find its logs in %s: %s", job, log_dir, error)


def find_log_directory(jobs_directories: Iterable[Path], job: str) -> Path | None:
    """The log directory of the latest job of this name; None if there was no such job.

    If it is not known which job is the latest, the first of ``jobs_directories`` wins.
    """
    if job in ("", "..") or "/" in job:
        return None
    found: list[tuple[float, Path]] = []
    for directory in (jobs / job for jobs in jobs_directories):
        if text := _read(directory / RECORD):
            found.append((os.stat(directory / RECORD).st_mtime, Path(os.fsdecode(text.removesuffix(b"\n")))))
        elif (directory / "logs").is_dir():
            found.append((0.0, directory / "logs"))
    return max(found, key=lambda pair: pair[0])[1] if found else None


def jobs_with_logs(jobs_directories: Iterable[Path]) -> list[str]:
    """The names of all jobs that have logs."""
    return sorted(
        {path.parent.name for jobs in jobs_directories for name in (RECORD, "logs") for path in jobs.glob(f"*/{name}")}
    )


def _read(record: Path) -> bytes:
    try:
        return record.read_bytes()
    except FileNotFoundError:
        return b""
