"""What a run's unchanged outputs add to each checkpoint in a bucket: bytes, time in the step, and CPU time."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import secrets
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import click
import psutil
from rich.table import Table

from harness.command import BenchmarkRun, json_option, names_option, work_dir_option, work_directory
from harness.processes import end_descendants
from harness.relay import Relay
from harness.systems import TRAINING

GB, SAVE_EVERY, WRITING_STEP, DEADLINE = 10**9, 3, 3, 1_800
ROWS = {
    "none": (0, 0, 0),
    "10000-files": (10_000, 2 * GB, 0),
    "100000-files": (100_000, 2 * GB, 0),
    "100000-copies": (100_000, 0, 0),
    "log": (0, 0, GB),
}
"""The number of files, their bytes, and the bytes of the log. Without bytes, the files are copies of 1 kB."""
COLUMNS = ("sent, kB", "step, ms", "step's CPU, ms", "job's CPU, ms")


class Moment(NamedTuple):
    """The totals of a job when a checkpoint is complete."""

    step: int
    sent: int
    cpu: float


class Job:
    """One rank under ``--auto-resume``, which reaches the bucket through a relay."""

    def __init__(self, home: Path, url: str, relay: Relay, sizes: tuple[int, int, int]) -> None:
        (home / "work").mkdir(parents=True)
        self._terminal, self._url, self._relay = home / "terminal", url, relay
        env = os.environ | dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME"], str(home)) | {"OMP_NUM_THREADS": "1"}
        env |= {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{relay.server_address[1]}",
            "SEAMARK_SAVE_EVERY": f"{SAVE_EVERY}",
        }
        command = [
            sys.executable,
            "-m",
            "seamarkd.cli",
            "run",
            "--standalone",
            "--auto-resume",
            "--checkpoint-dir",
            url,
        ]
        command += [str(TRAINING / "train_with_outputs.py"), *map(str, sizes)]
        with self._terminal.open("w") as log:
            self._process = subprocess.Popen(command, cwd=home / "work", env=env, stdout=log, stderr=log)

    def steps(self) -> dict[int, tuple[float, float]]:
        """The wall time and the CPU time of each step without its sleep."""
        found = re.findall(r"STEP (\d+) (\S+) (\S+)\n", self._terminal.read_text())
        return {int(step): (float(wall), float(cpu)) for step, wall, cpu in found}

    def checkpoint_after(self, step: int) -> Moment:
        """Waits for a complete checkpoint of a later step."""
        from seamark._storage.catalog import steps_in, trainings_in

        end = time.monotonic() + DEADLINE
        while self._process.poll() is None and time.monotonic() < end:
            # The job may delete an old checkpoint while it is listed.
            with contextlib.suppress(FileNotFoundError):
                saves = (saved for training in trainings_in(self._url) for saved in steps_in(training))
                if (last := max((saved.step for saved in saves if saved.is_complete), default=0)) > step:
                    return Moment(last, self._relay.sent, self._cpu())
            time.sleep(0.5)
        raise click.ClickException(
            f"the job has no checkpoint after step {step}:\n{self._terminal.read_text()[-3000:]}"
        )

    def _cpu(self) -> float:
        total, own = 0.0, psutil.Process(self._process.pid)
        for process in (own, *own.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                total += sum(process.cpu_times()[:4])
        return total


def measure(job: Job, size: int, count: int) -> dict[str, object]:
    """Waits until the outputs have been sent once, and then takes a sample from each of so many checkpoints."""
    first = job.checkpoint_after(WRITING_STEP)
    for _ in range(100):
        if first.sent >= 0.99 * size:
            break
        first = job.checkpoint_after(first.step)
    else:
        raise click.ClickException(f"the job has sent only {first.sent:,} of the {size:,} bytes of its outputs")
    moments = [job.checkpoint_after(job.checkpoint_after(first.step).step)]
    while len(moments) < count + 2:
        moments.append(job.checkpoint_after(moments[-1].step))
    steps, samples = job.steps(), []
    for before, now in itertools.pairwise(moments[:-1]):
        # A step's snapshot may be taken when the next one begins.
        wall, cpu = map(max, steps[now.step], steps[now.step + 1])
        values = (now.sent - before.sent) / 1e3, 1e3 * wall, 1e3 * cpu, 1e3 * (now.cpu - before.cpu)
        samples.append({"step": now.step, **dict(zip(COLUMNS, values, strict=True))})
    return {"first upload": first._asdict(), "samples": samples}


@click.command()
@click.argument("url")
@names_option("--rows", "rows", tuple(ROWS), "The outputs")
@click.option("--checkpoints", type=click.IntRange(1), default=9, show_default=True, help="Samples in each row.")
@json_option
@work_dir_option
def main(url: str, rows: tuple[str, ...], checkpoints: int, json_path: Path | None, work_dir: Path | None) -> None:
    """Measures in new folders below URL, such as s3://bucket/benchmark, and removes these.

    AWS_ENDPOINT_URL has to name a service that speaks plain HTTP, because the requests are counted on their way.
    """
    from seamark._objects.locations import any_store

    if (endpoint := urlsplit(os.environ.get("AWS_ENDPOINT_URL", ""))).scheme != "http":
        raise click.UsageError("set AWS_ENDPOINT_URL to a service without TLS, such as http://127.0.0.1:8333")
    run, found = BenchmarkRun("outputs", 0, json_path), {}
    with run.measuring():
        for row in rows:
            folder = f"{url}/{secrets.token_hex(8)}"
            try:
                with work_directory(work_dir) as home, Relay((endpoint.hostname, endpoint.port or 80)) as relay:
                    found[row] = measure(Job(home, folder, relay, ROWS[row]), sum(ROWS[row][1:]), checkpoints)
                    end_descendants()
                    relay.shutdown()
            finally:
                any_store(folder).delete_folder()
            run.note(f"{row}: {found[row]['samples'][-1]}")
    table = Table("outputs", *COLUMNS, caption="For each checkpoint: the median, and the maximum")
    for row, figures in found.items():
        series = ([sample[column] for sample in figures["samples"]] for column in COLUMNS)
        table.add_row(row, *(f"{statistics.median(values):.1f}, {max(values):.1f}" for values in series))
    run.finish(table, {"rows": found})


if __name__ == "__main__":
    main()
