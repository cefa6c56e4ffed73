"""The part "daemons" of ``size.py``: what a job costs the rules of the coordinator and the lighthouse. Simulated."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich import box
from rich.table import Table

from harness.simulated_hosts import Cost, SimulatedHosts
from harness.summary import duration

SECONDS_OF_STEPS = 8


def measure(ranks: int) -> list[dict[str, Any]]:
    """Returns a row for each phase of a job and each daemon, with the fields of ``Cost``."""
    hosts = SimulatedHosts(ranks)
    hosts.start()
    rows = _rows(ranks, "start", hosts.take_costs())
    # The first step stores the job, which no later one does.
    hosts.train()
    hosts.take_costs()
    for _ in range(SECONDS_OF_STEPS):
        hosts.train()
    rows += _rows(ranks, "a second of steps", hosts.take_costs(), SECONDS_OF_STEPS)
    hosts.restart()
    rows += _rows(ranks, "restart", hosts.take_costs())
    hosts.train()
    hosts.take_costs()
    hosts.restart(peers_crash=True)
    return rows + _rows(ranks, "restart after all crash", hosts.take_costs())


def _rows(ranks: int, phase: str, costs: dict[str, Cost], repeats: int = 1) -> list[dict[str, Any]]:
    return [
        {
            "ranks": ranks,
            "phase": phase,
            "daemon": daemon,
            "cpu": round(cost.cpu / repeats, 6),
            "sent": cost.sent // repeats,
            "stored": cost.stored // repeats,
        }
        for daemon, cost in costs.items()
    ]


def table(rows: Sequence[dict[str, Any]]) -> Table:
    """All figures."""
    shown = Table(title="The daemons' rules with simulated hosts", box=box.SIMPLE_HEAD)
    for heading in ("daemon", "phase"):
        shown.add_column(heading)
    for heading in ("ranks", "CPU", "bytes sent", "bytes stored"):
        shown.add_column(heading, justify="right")
    phases = list(dict.fromkeys(row["phase"] for row in rows))
    for row in sorted(rows, key=lambda row: (row["daemon"], phases.index(row["phase"]))):
        figures = f"{row['ranks']:,}", duration(row["cpu"]), f"{row['sent']:,}", f"{row['stored']:,}"
        shown.add_row(row["daemon"], row["phase"], *figures)
    return shown
