"""How Seamark's costs grow with the number of ranks.

The part "daemons" runs the real rules of the coordinator and the lighthouse with simulated hosts, and the part
"exchange" those of the ranks' collectives. The part "ranks" runs real ranks on loopback, with one
seamark run --auto-resume for each host, and counts what each rank receives.

\b
Examples:
  python benchmarks/size.py --quick                              small sizes: does it run here?
  python benchmarks/size.py --json size.json                     all of it, with a result file
  python benchmarks/size.py --parts daemons --simulated 4096     one simulated size
  python benchmarks/size.py --parts ranks --ranks 8,16           fewer real ranks, for a small machine
"""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import click
from rich.console import Group

from harness import size_daemons, size_exchange, size_ranks
from harness.command import BenchmarkRun, json_option, names_option, work_dir_option, work_directory
from harness.processes import SystemFailed
from harness.simulated_hosts import RANKS_PER_HOST

TABLES = {"daemons": size_daemons.table, "exchange": size_exchange.table, "ranks": size_ranks.table}
"""The parts, with the functions that show their results."""
SIMULATED, QUICK_SIMULATED = (8, 64, 1_024, 16_384), (8, 64)
REAL, QUICK_REAL = (8, 32, 64), (2,)


def sizes(_context: click.Context, _parameter: click.Parameter, value: str | None) -> tuple[int, ...]:
    """Parses numbers of ranks."""
    words = value.split(",") if value else []
    if not all(word.isdecimal() and int(word) > 1 for word in words):
        raise click.BadParameter(f"{value}: write numbers from 2 upwards, by commas")
    return tuple(dict.fromkeys(map(int, words)))


@click.command(help=__doc__)
@names_option("--parts", "parts", tuple(TABLES), "What to measure")
@click.option("--simulated", callback=sizes, show_default="8,64,1024,16384", help="Simulated ranks, by commas.")
@click.option("--ranks", callback=sizes, show_default="8,32,64", help="Real ranks, by commas.")
@click.option("--per-host", default=8, show_default=True, type=click.IntRange(1), help="Real ranks of each command.")
@click.option("--quick", is_flag=True, help="Small sizes: 8 and 64 simulated ranks, and 2 real ones.")
@click.option(
    "--deadline",
    default=600.0,
    show_default=True,
    type=click.FloatRange(min=0, min_open=True),
    help="Seconds that a real job may take for its start, its votes, a checkpoint or a restart.",
)
@work_dir_option
@json_option
def main(
    parts: tuple[str, ...],
    simulated: tuple[int, ...],
    ranks: tuple[int, ...],
    per_host: int,
    quick: bool,
    deadline: float,
    work_dir: Path | None,
    json_path: Path | None,
) -> None:
    """Measures, prints, and writes the result file."""
    simulated = simulated or (QUICK_SIMULATED if quick else SIMULATED)
    ranks = ranks or (QUICK_REAL if quick else REAL)
    if any(size % RANKS_PER_HOST for size in simulated):
        raise click.UsageError(f"--simulated: each host has {RANKS_PER_HOST} ranks, so write multiples of that")
    if any(size > per_host and size % per_host for size in ranks):
        raise click.UsageError(f"--ranks: each host has {per_host} ranks, so write multiples of that, or fewer")
    run = BenchmarkRun("size", 0, json_path)
    found: dict[str, list[dict[str, Any]]] = {part: [] for part in parts}
    failures: list[str] = []
    with run.measuring(), work_directory(work_dir) as directory:
        for part, measure in (("daemons", size_daemons.measure), ("exchange", size_exchange.measure)):
            for size in simulated if part in parts else ():
                found[part] += measure(size)
                run.note(f"{part}: {size:,} simulated ranks")
        for size in ranks if "ranks" in parts else ():
            try:
                found["ranks"].append(size_ranks.measure(directory, size, per_host, deadline))
                run.note(f"{size:,} real ranks")
            except SystemFailed as error:
                failures.append(f"{size:,} real ranks: {error}")
                run.console.print(failures[-1], markup=False)
    tables = Group(*(TABLES[part](rows) for part, rows in found.items() if rows))
    run.finish(tables, {**found, "failures": failures}, failed=bool(failures))


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main()
