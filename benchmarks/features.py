"""The CPU time of Seamark's features through their interfaces, small and ten times larger, each beside a baseline."""

from __future__ import annotations

import re
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click
from rich.table import Table

from harness.children import environment
from harness.command import BenchmarkRun, json_option, names_option, work_dir_option, work_directory
from harness.processes import descendants
from harness.summary import duration
from harness.systems import TRAINING

SCALES, DEADLINE = (1, 10), 900
SEAMARK = (sys.executable, "-m", "seamarkd.cli")
RUN = (*SEAMARK, "run", "--standalone", "--auto-resume")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1")
SCRIPT = TRAINING / "feature_jobs.py"
LOAD_AND_SAVE = "import sys, torch; torch.save(torch.load(sys.argv[1]), sys.argv[2])"


class Figure(NamedTuple):
    """The CPU seconds of a feature at one scale, and those of its baseline."""

    feature: str
    baseline: str
    seconds: float
    baseline_seconds: float


class Workplace:
    """A directory with its own daemons' state, in which commands are run and timed."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.work = home / "work"
        self.work.mkdir()
        self._environment = environment(XDG_RUNTIME_DIR=str(home), XDG_STATE_HOME=str(home), OMP_NUM_THREADS="1")

    def output_of(self, *command: object) -> str:
        """Runs a command to its end, and returns what it has printed."""
        words = list(map(str, command))
        done = subprocess.run(
            words, cwd=self.work, env=self._environment, capture_output=True, text=True, timeout=DEADLINE, check=False
        )
        if done.returncode:
            raise click.ClickException(f"{' '.join(words)} has failed:\n{done.stderr[-3000:]}")
        return done.stdout

    def seconds_of(self, *command: object) -> float:
        """Runs a command, and returns the CPU time of all its processes."""
        before = _seconds_of_children()
        self.output_of(*command)
        return _seconds_of_children() - before


def _seconds_of_children() -> float:
    # This reaps the orphans, whose time counts only then.
    descendants()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def iterations(place: Workplace, kind: str, scale: int) -> Iterator[Figure]:
    """Yields the figures that the script prints, under ``seamark run`` and under torchrun."""
    outputs = (place.output_of(*launcher, SCRIPT, kind, scale) for launcher in (RUN, TORCHRUN))
    own, plain = (dict(re.findall(r"FIGURE (.+): (\S+)", output)) for output in outputs)
    for name, seconds in own.items():
        yield Figure(name, "torchrun", float(seconds), float(plain[name]))


def commands(place: Workplace, kind: str, scale: int) -> Iterator[Figure]:
    """Yields the figures of a whole job, and of the commands that read what it has left."""

    def figure(feature: str, baseline: str, own: tuple[object, ...], plain: tuple[object, ...]) -> Figure:
        return Figure(feature, baseline, place.seconds_of(*own), place.seconds_of(*plain))

    script = SCRIPT, kind, scale
    job = *RUN, "--name", "timed", "--checkpoint-dir", "saved", "--copy-outputs", *script
    yield figure("a job of 10 steps", "torchrun", job, (*TORCHRUN, *script))
    stored = *SEAMARK, "checkpoints"
    yield figure("checkpoints list", "ls -lR", (*stored, "list", "saved"), ("ls", "-lR", "saved"))
    yield figure("checkpoints download", "cp -r", (*stored, "download", "saved", "got"), ("cp", "-r", "out", "copy"))
    load_and_save = sys.executable, "-c", LOAD_AND_SAVE, "weights.pt", "copy.pt"
    yield figure("checkpoints export", "torch.load and save", (*stored, "export", "saved", "weights.pt"), load_and_save)
    logs = place.home.glob("seamark/**/logs/**/*.log")
    yield figure("logs", "cat", (*SEAMARK, "logs", "timed"), ("cat", *logs))
    yield figure("why", "Python's start", (*SEAMARK, "why", "timed"), (sys.executable, "-c", ""))


GROUPS = {"epochs": iterations, "trainers": iterations, "commands": commands}


@click.command()
@names_option("--groups", "groups", tuple(GROUPS), "The features")
@json_option
@work_dir_option
def main(groups: tuple[str, ...], json_path: Path | None, work_dir: Path | None) -> None:
    """Times each feature once at each scale, with the default settings and one rank."""
    run = BenchmarkRun("features", 0, json_path, width=130)
    found: dict[str, list[Figure]] = {}
    with run.measuring():
        for group in groups:
            for scale in SCALES:
                with work_directory(work_dir) as home:
                    for figure in GROUPS[group](Workplace(home), group, scale):
                        found.setdefault(figure.feature, []).append(figure)
                        run.note(f"scale {scale}: {figure}")
    table = Table("CPU time", "small", "ten times larger", "baseline", "small", "ten times larger")
    for feature, figures in found.items():
        if len(figures) == len(SCALES):
            own = (duration(figure.seconds) for figure in figures)
            plain = (duration(figure.baseline_seconds) for figure in figures)
            table.add_row(feature, *own, figures[0].baseline, *plain)
    run.finish(table, {"scales": SCALES, "rows": [[each._asdict() for each in row] for row in found.values()]})


if __name__ == "__main__":
    main()
