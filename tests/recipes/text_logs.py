"""Reads the log of the choice ``text_log``, and adds the lines of ``foreign_line`` to it."""

from __future__ import annotations

from pathlib import Path

STEM = "progress"
FOREIGN = b"# the user has looked at this run"


def lines_of_run(path: Path) -> list[bytes]:
    """The lines of each rank in their order. That between the ranks differs from run to run."""
    lines = [line for line in path.read_bytes().split(b"\n") if line != FOREIGN]
    return sorted(lines, key=lambda line: line.partition(b":")[0])


def add_foreign_line(home: Path) -> None:
    """Appends a line to the log, if the run has one already, and records that."""
    for path in _logs_in(home):
        for each in (path, home / "records/foreign-lines"):
            with each.open("ab") as file:
                file.write(FOREIGN + b"\n")


def count_foreign_lines(home: Path) -> int:
    return sum(path.read_bytes().split(b"\n").count(FOREIGN) for path in _logs_in(home))


def _logs_in(home: Path) -> set[Path]:
    paths = (home / "work").rglob(f"{STEM}*")
    return {path.resolve() for path in paths if path.stem == STEM and "_seamark" not in str(path.relative_to(home))}
