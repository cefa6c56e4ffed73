"""From SIGTERM in an evaluation until the state of two ranks is on the disk, in turns with a plain write."""

from __future__ import annotations

import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
from rich.table import Table

from harness.command import BenchmarkRun, json_option, work_dir_option, work_directory
from harness.run_directory import make_run_directory

RANKS = 2
SCRIPT = Path(__file__).resolve().parent / "training" / "evaluate_for_long.py"


def plain_write(directory: Path, megabytes: int) -> float:
    """A thread for each rank writes a file, and calls fsync."""
    data = os.urandom(10**6) * megabytes

    def write(rank: int) -> None:
        with open(directory / f"plain-{rank}", "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())

    began = time.monotonic()
    with ThreadPoolExecutor(RANKS) as threads:
        list(threads.map(write, range(RANKS)))
    return time.monotonic() - began


def last_save(directory: Path, megabytes: int) -> float:
    """A file gets its name after its fsync."""
    home = directory.parent
    env = os.environ | {"XDG_RUNTIME_DIR": str(home / "run"), "XDG_STATE_HOME": str(home / "state")}
    command = [Path(sys.executable).with_name("seamark"), "run", "--standalone", "--nproc-per-node", str(RANKS)]
    command += [SCRIPT, str(megabytes)]
    with subprocess.Popen(command, cwd=directory, env=env, stderr=subprocess.PIPE, text=True) as job:

        def wait(condition: Callable[[], bool]) -> float:
            while not condition():
                if job.poll() is not None:
                    raise click.ClickException(f"the job has ended without a save:\n{job.communicate()[1]}")
                time.sleep(0.01)
            return time.monotonic()

        began = wait((directory / "evaluates").exists)
        job.terminate()
        seconds = wait(lambda: len(list(directory.glob("ckpt/snapshot_*/*.share"))) == RANKS) - began
        # The ranks would evaluate until their time to save is over.
        job.send_signal(signal.SIGINT)
    return seconds


@click.command()
@click.option("--megabytes", type=click.IntRange(1), default=1_000, show_default=True, help="Of each rank.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="Turns of each kind.")
@json_option
@work_dir_option
def main(megabytes: int, rounds: int, json_path: Path | None, work_dir: Path | None) -> None:
    """Seconds from SIGTERM to a complete save, and those of a plain write with fsync. --work-dir chooses the disk."""
    run = BenchmarkRun("last_save", 0, json_path)
    samples: dict[str, list[float]] = {}
    with run.measuring(), work_directory(work_dir) as home:
        make_run_directory(home / "run")
        for measure in [plain_write, last_save] * rounds:
            (directory := home / "files").mkdir()
            samples.setdefault(measure.__name__, []).append(seconds := measure(directory, megabytes))
            run.note(f"{measure.__name__}: {seconds:.2f} s")
            shutil.rmtree(directory)
    table = Table(*samples)
    table.add_row(*(f"{statistics.median(seconds):.2f} s" for seconds in samples.values()))
    run.finish(table, {"megabytes": megabytes, "seconds": samples})


if __name__ == "__main__":
    main()
