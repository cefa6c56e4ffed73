"""Measures the time from the start of one command per host to the first step, in turns with torchrun."""

from __future__ import annotations

import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
from rich.table import Table

from harness.command import BenchmarkRun, json_option
from seamarkd.runtime.job_ports import candidates

BIN = Path(sys.executable).parent
LAUNCHERS = {"Seamark": [str(BIN / "seamark"), "run", "--auto-resume"], "torchrun": [str(BIN / "torchrun")]}
SCRIPT = """
import time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(3):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    print("STEP", time.monotonic(), flush=True)
dist.barrier()
dist.destroy_process_group()
"""


def first_step(launcher: list[str], hosts: int) -> float:
    """Returns the seconds until the last rank has finished its first step. The hosts are commands on loopback."""
    with tempfile.TemporaryDirectory() as home:
        Path(home, "train.py").write_text(SCRIPT)
        env = os.environ | dict.fromkeys(["XDG_STATE_HOME", "XDG_RUNTIME_DIR", "TMPDIR"], home)
        env |= {"PET_NNODES": str(hosts), "PET_MASTER_PORT": str(next(candidates("127.0.0.1", 0)))}
        env |= {"SEAMARK_SECRET": secrets.token_hex(32), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        began, logs, commands = time.monotonic(), [Path(home, f"{rank}.log") for rank in range(hosts)], []
        for rank, log in enumerate(logs):
            with log.open("w") as output:
                words = [*launcher, f"--node-rank={rank}", "train.py"]
                commands.append(subprocess.Popen(words, cwd=home, env=env, stdout=output, stderr=output))
        if {command.wait() for command in commands} != {0}:
            raise click.ClickException(f"{launcher[0]} has failed:\n{logs[0].read_text()}")
        return max(float(log.read_text().partition("STEP ")[2].split()[0]) for log in logs) - began


@click.command()
@click.option("--hosts", type=click.IntRange(2), default=2, show_default=True, help="Commands, each with one rank.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of each launcher.")
@json_option
def main(hosts: int, rounds: int, json_path: Path | None) -> None:
    """Starts a small DDP job with seamark run --auto-resume and with torchrun, without a running cluster."""
    run, samples = BenchmarkRun("first_step", 0, json_path), dict[str, list[float]]()
    with run.measuring():
        for name in [*LAUNCHERS] * rounds:
            samples.setdefault(name, []).append(first_step(LAUNCHERS[name], hosts))
            run.note(f"{name}: {samples[name][-1]:.1f} s")
    table = Table("", "first step, s")
    for name, seconds in samples.items():
        table.add_row(name, f"{statistics.median(seconds):.1f}")
    run.finish(table, {"hosts": hosts, "seconds": samples})


if __name__ == "__main__":
    main()
