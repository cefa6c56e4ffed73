"""Prints the manual's table of host plans. Nothing is measured: the costs are those of ``estimate.py``."""

from __future__ import annotations

import click

from estimate import RANKS, Speeds, kernels
from harness.lost_time import HOUR
from harness.lost_time_report import markdown_table, span
from seamark._storage.host_plan import Costs, Failures, Need, Wishes, plan_for, room_for
from seamark._storage.memory.budget import allowance

GB, GIB = 10**9, 1 << 30
MODELS = {"DDP, 1B (12 GB)": (12 * GB, 12 * GB), "FSDP2, 8B (96 GB)": (96 * GB, 12 * GB)}
"""The bytes of the whole state and of a rank's, with float32 weights and AdamW."""
MEMORIES = {"64 GB": 64 * GIB, "192 GB": 192 * GIB, "2 TB": 2048 * GIB}
STEP = 1.0


def row(state: int, of_rank: int, free: int, storage: float) -> list[str]:
    """The plan of one host after an hour without failures."""
    speeds, stored = Speeds(), state // RANKS
    room = room_for([Need("host", allowance(0, free, None), stored)] * RANKS, [])
    on_gpu = sum(kernels(of_rank, speeds))
    copying = max(0.0, stored / GB / speeds.to_host - STEP) + speeds.python
    costs = Costs(on_gpu + (copying if room.slots else 0.0), state / GB / storage, HOUR, STEP)
    plan = plan_for(room.slots, costs, Failures(HOUR), Wishes())
    memory = f"{room.taken['host'] / GB:.0f} GB ({room.slots})"
    return [memory, f"{100 * plan.blocked:.1f} %", span(plan.save_every), span(plan.repeated)]


def table(storage: float = 1.0) -> str:
    """The table in Markdown, for a storage that takes so many GB/s."""
    headings = ["Model", "Free memory", "Snapshots (copies)", "Blocked", "Checkpoint every", "A kill repeats"]
    rows = [
        [model, memory, *row(*sizes, free, storage)]
        for model, sizes in MODELS.items()
        for memory, free in MEMORIES.items()
    ]
    return markdown_table(headings, rows)


@click.command(context_settings={"show_default": True})
@click.option("--storage", default=1.0, help="GB/s at which the storage takes a checkpoint.")
def main(storage: float) -> None:
    """Computes memory, blocked share and repeated time for a host with eight GPUs, by Seamark's own rule."""
    click.echo(table(storage))


if __name__ == "__main__":
    main()
