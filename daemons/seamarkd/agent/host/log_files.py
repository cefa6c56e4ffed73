"""The log files of a job's ranks: one for each rank and generation. A replacement appends to the file of its rank."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from seamark._base.passwords import without_passwords
from seamark._protocol.messages import JobSpec, Slot
from seamarkd.agent.host.full_disk import is_full
from seamarkd.agent.host.own_logs import find_log, label_of, remove_log
from seamarkd.common.worker_exits import LOG_DISK_FULL, RECORDED_ERROR

FILE_NAME = re.compile(r"rank_(\d+)(?:\.generation_(\d+))?(?:\.seamark\d*)?\.log", re.ASCII)
TAIL_LINES = 20
TAIL_BYTES = 16_384
C_STACK = re.compile(r"\nCurrent thread's C stack trace .*\n(?:  .*\n)*")
"""Matches the C stack trace that Python 3.14+ prints on a crash. It would push Python's stack out of the log tail."""


def log_path(spec: JobSpec, slot: Slot, generation: int) -> Path:
    """The log file of a rank."""
    name = f"rank_{slot.rank}.log" if generation == 0 else f"rank_{slot.rank}.generation_{generation}.log"
    return find_log(Path(spec.log_dir) / name)


def stderr_copy(log: Path) -> Path:
    """The file that tells which parts of a log were written to stderr (``log_streams.py``), if the job needs that."""
    return log.with_name(f".{log.name}.stderr")


def log_tail(path: Path) -> list[str]:
    """The last lines of a log file, without passwords; empty if the file can't be read."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(len(label_of(file.fileno())), size - TAIL_BYTES))
            text = file.read().decode(errors="replace")
    except OSError:
        return []
    return without_passwords(C_STACK.sub("", text)).splitlines()[-TAIL_LINES:]


def failure_log(path: Path, error: str = "", rank: str = "", spool: str = "") -> list[str]:
    """Returns the lines to report for a failed worker.

    These are the tail of its log, the line ``rank`` about a failed launched rank, the exception ``error`` from its
    error file, and a warning if the disk is full. If the worker has written to a ``spool``, the tail is from there.
    """
    recorded = [*filter(None, [rank]), *([f"{RECORDED_ERROR} {error}"] if error else [])]
    full = [f"{LOG_DISK_FULL} ({path.parent})"] if is_full(path.parent) else []
    return [*log_tail(Path(spool or path)), *recorded, *full]


def outdated(names: Iterable[str], current: str, generations: int) -> list[str]:
    """Which of these files to remove before ``current`` is written, so that its rank has ``generations`` files."""
    match = FILE_NAME.fullmatch(current)
    assert match is not None
    rank, newest = match[1], int(match[2] or 0)
    found = ((name, FILE_NAME.fullmatch(name)) for name in names)
    return [name for name, parts in found if parts and parts[1] == rank and int(parts[2] or 0) <= newest - generations]


def remove_outdated(path: Path, generations: int) -> None:
    """Removes the oldest files of a rank, before the rank writes to ``path``."""
    for name in outdated(os.listdir(path.parent), path.name, generations):
        remove_log(path.with_name(name))
        remove_log(stderr_copy(path.with_name(name)))
