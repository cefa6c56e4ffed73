"""Reads what ``probe`` has recorded in the home of a run."""

from __future__ import annotations

from pathlib import Path


def records(home: Path, pattern: str) -> list[str]:
    return [line for path in sorted(home.glob(f"records/{pattern}")) for line in path.read_text().splitlines()]


def visits(home: Path, rank: int) -> list[tuple[int, int]]:
    """Each line that the reference has run, with the number of updates before it."""
    return [tuple(map(int, record.split())) for record in records(home, f"lines-{rank}")]


def terminal(home: Path) -> str:
    path = home / "terminal"
    return path.read_text() if path.exists() else ""
