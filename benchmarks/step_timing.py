"""What it costs to measure how long a rank computes in a step.

One rank trains a tiny model with DDP over Gloo, and reduces its loss. Turns with and without measuring alternate.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path

import click
import torch
import torch.distributed as dist
from rich.table import Table

from harness.command import BenchmarkRun, json_option
from seamark._worker.activity import compute_time
from seamark._worker.activity.progress import ProgressPage

STEPS = 100
"""In a turn."""


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=100, show_default=True, help="Turns of each kind.")
@json_option
def main(rounds: int, json_path: Path | None) -> None:
    """Microseconds that a measured step takes longer, and their share of the time at the highest rate of measuring."""
    run = BenchmarkRun("step_timing", 0, json_path)
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer, batch = torch.optim.SGD(model.parameters()), torch.ones(8)
    timer = compute_time.ComputeTimer(ProgressPage.from_env(environ={}))
    interval, compute_time.LEAST_INTERVAL, compute_time.MARK_SECONDS = compute_time.LEAST_INTERVAL, 0.0, 0.0

    def turn(*, measures: bool) -> float:
        began = time.perf_counter()
        for _ in range(STEPS):
            loss = model(batch).sum()
            loss.backward()
            if measures:
                timer.before_update(optimizer)
            optimizer.step()
            dist.all_reduce(loss.detach())
        timer.forget()
        return (time.perf_counter() - began) / STEPS

    with run.measuring():
        costs = [turn(measures=True) - turn(measures=False) for _ in range(rounds)]
    dist.destroy_process_group()
    cost, table = statistics.median(costs), Table("a measured step takes longer by", f"of {interval} s")
    table.add_row(f"{cost * 1e6:.0f} µs", f"{cost / interval:.3%}")
    run.finish(table, {"seconds": costs, "least_interval": interval})


if __name__ == "__main__":
    main()
