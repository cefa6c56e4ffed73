"""A first run on a host's GPUs: checks, tests, generated scripts, pinning and a benchmark, with one report."""

from __future__ import annotations

import contextlib
import dataclasses
import getpass
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

import click

import local_disk
from estimate import Speeds, estimated
from harness import command as options
from harness import gpu_workload, privacy
from harness.lost_time import DAY, HOUR, Costs, Plan
from harness.lost_time_report import markdown_table, percent, span
from harness.provenance import REPOSITORY
from harness.systems import TRAINING
from local_disk import Record
from seamark._base.free_memory import free_bytes

SYSTEMS = ("nothing", "seamark", "dcp")
TRIAL = Plan(interval=1, warm_up=2, steady=3, after_kill=1, faults=0)
"""A few steps without protection, which show how long one takes."""
TRIED_SHARES = (1.0, 0.75, 0.5)
"""Of the computed size. What activations and libraries take of a GPU shows only in a trial."""
FULLEST = 0.8
"""Of a GPU's memory. Snapshots and restores need a part of the rest."""
SIMULATED_STATE = 4e6
"""Bytes of a rank. Simulated GPUs compute on the processors, where a model that fills them takes minutes for a step."""
SCRIPTS = 8
"""The number of generated training scripts that run with failures."""
MAX_PINNED = 4e9
"""Bytes for each GPU in the measurement of pinning."""
MOST_LINES = 60
"""Of one kind of errors, in the report."""
EXAMPLES = """\b
Examples:
  scripts/first-gpu-run.sh                            all of it, on all GPUs
  scripts/first-gpu-run.sh --work-dir /scratch/me     with the checkpoints on another disk
  scripts/first-gpu-run.sh --gigabytes 4 --no-tests   only a smaller benchmark
  scripts/first-gpu-run.sh -- -k restarts             only some of the tests: these arguments go to pytest
  tests/gpu/simulator/run 2 scripts/first-gpu-run.sh  on simulated GPUs

The exit code is 0 if all has passed, 1 if something has failed, 2 if nothing was run, and 130 after Ctrl-C.
"""


class Report:
    """The sections of the file. What other programs have printed gets in only through `quoted`."""

    def __init__(self) -> None:
        self._environment = {**os.environ, "CHECKOUT": str(REPOSITORY)}
        host = socket.gethostname()
        self._names = [host, host.partition(".")[0], Path.home().name]
        with contextlib.suppress(OSError, KeyError):  # In a container, a user may have no name.
            self._names.append(getpass.getuser())
        self.sections: list[str] = []
        self.results = dict.fromkeys(("host", "tests", "scripts", "pinning", "benchmark"), "not run")

    def quoted(self, lines: Sequence[str]) -> str:
        """A block of code without secrets."""
        return "````text\n" + self.redacted("\n".join(lines)) + "\n````"

    def redacted(self, text: str) -> str:
        """Without secrets and names."""
        return privacy.redacted(text, self._environment, self._names)

    def summary(self) -> str:
        """One line."""
        return ", ".join(f"{part}: {result}" for part, result in self.results.items())


def shown(*command: str | Path) -> tuple[str, list[str]]:
    """Runs a command, whose output goes to the terminal as it comes. Returns its result and its lines."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output = b""
    while chunk := process.stdout.read1():
        click.echo(chunk, nl=False)
        output += chunk
    return "FAILED" if process.wait() else "passed", output.decode(errors="replace").splitlines()


def find_gpus() -> Record:
    """What `gpu_speeds.py` prints. It has a process of its own, so that this one takes none of the GPUs' memory."""
    done = subprocess.run([sys.executable, TRAINING / "gpu_speeds.py"], stdout=subprocess.PIPE, text=True)
    if done.returncode or not done.stdout:
        raise click.UsageError(
            "torch can't use a GPU here. If nvidia-smi shows one, look at CUDA_VISIBLE_DEVICES, and install a torch "
            "for the driver's version of CUDA into .venv. To go on without GPUs, put `tests/gpu/simulator/run 2` in "
            "front of the command"
        )
    return json.loads(done.stdout.splitlines()[-1])


def check_host(report: Report, work: Path) -> None:
    """With the default settings: the jobs here are standalone, and a cluster's addresses are not for the report."""
    (work / "empty.toml").touch()
    result, lines = shown(sys.executable, "-m", "seamarkd.cli", "doctor", "--config", work / "empty.toml")
    report.results["host"] = result
    report.sections += ["## The host", report.quoted(lines)]


def run_tests(report: Report, arguments: Sequence[str]) -> None:
    """The report gets the summary of `test-gpu.sh` and pytest's errors, or else the last lines."""
    report.results["tests"], lines = shown(REPOSITORY / "scripts/test-gpu.sh", "-m", "not slow", *arguments)
    fences = [number for number, line in enumerate(lines) if line == "```"]
    summary = lines[fences[-2] + 1 : fences[-1]] if len(fences) > 1 else lines[-MOST_LINES:]
    report.sections += ["## The tests", report.quoted(summary)]
    if errors := [line for line in lines if line.startswith(("E  ", "___"))]:
        report.sections.append(report.quoted(errors[: 5 * MOST_LINES]))


def run_scripts(report: Report, gpus: Record, quick: bool) -> None:
    """Runs generated training scripts on the GPUs with failures, and compares them with plain Python."""
    seeds = map(str, range(1, 2 if quick else SCRIPTS + 1))
    # These choices fit every seed.
    choices = ["device=gpu", "compile=no", "optimizer=AdamW", "failure=kill", *["parallelism=no"] * (gpus["count"] < 2)]
    command = (REPOSITORY / "scripts/test-recipes.sh", "--visible-gpus", "--jobs", "1")
    report.results["scripts"], lines = shown(*command, *seeds, *choices)
    report.sections += ["## Generated scripts", report.quoted(lines[-MOST_LINES:])]


def measure_pinning(report: Report, size: float) -> None:
    """Measures how long staging buffers take to pin, and how long that stalls the kernels of a run."""
    report.results["pinning"], lines = shown(sys.executable, TRAINING / "gpu_pinning.py", str(int(size)))
    report.sections += ["## Pinning", report.quoted(lines[-MOST_LINES:])]


def disk_speed(directory: Path, size: float) -> float:
    """The bytes that one writer makes durable in a second."""
    block, began = os.urandom(2**22), time.monotonic()
    with open(directory / "written", "wb") as file:
        while file.tell() < size:
            file.write(block)
        file.flush()
        os.fsync(file.fileno())
        speed = file.tell() / (time.monotonic() - began)
    (directory / "written").unlink()
    return speed


@contextlib.contextmanager
def progress(name: str, steps: int, reports: Path) -> Iterator[None]:
    """Says twice a minute how far a training is."""
    ended = threading.Event()

    def tell() -> None:
        while not ended.wait(30.0):
            done = reports.read_text().count('"step"') if reports.exists() else 0
            click.echo(f"{name}: {min(done, steps)} of {steps} steps")

    threading.Thread(target=tell, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def train(report: Report, system: str, plan: Plan, settings: Record, directory: Path) -> Record:
    """One run. If it fails, the report gets the end of its output."""
    with progress(directory.name, plan.steps, directory / "reports/0.jsonl"):
        run = local_disk.train(system, sys.executable, plan, settings, directory)
    if "error" in run:
        run["error"] = report.redacted(run["error"])
        lines = (directory / "log").read_text(errors="replace").splitlines()
        report.sections += [f"The run `{directory.name}` has failed:", report.quoted(lines[-MOST_LINES:])]
    click.echo(f"{directory.name}: " + (run.get("error") or f"{run['seconds']:.0f} s"))
    return run


def comparison(state: int, speeds: Speeds, ours: Costs, peer: Costs) -> str:
    """The estimate for this host's state, step and speeds, beside the measurement."""

    def column(ours: Costs, peer: Costs) -> dict[str, str]:
        return {
            "Seamark: a step between two snapshots": percent(ours.mean.constant),
            "Seamark: one snapshot": f"{ours.mean.copy:.2f} s",
            "Seamark: one save": f"{ours.mean.write:.2f} s",
            "dcp.async_save: one save": f"{peer.mean.copy + peer.mean.write:.2f} s",
            "lost with a fault every day, Seamark / dcp": f"{percent(ours.lost(DAY))} / {percent(peer.lost(DAY))}",
            "the same every hour": f"{percent(ours.lost(HOUR))} / {percent(peer.lost(HOUR))}",
        }

    guessed, measured = column(*estimated(state, ours.step, speeds)), column(ours, peer)
    table = markdown_table(["", "estimated", "measured"], [[row, guessed[row], measured[row]] for row in measured])
    return (
        "### Beside the estimate\n\nThe model of `benchmarks/estimate.py` gets this host's speeds: "
        f"{speeds.gpu_memory:.0f} GB/s in a GPU (for an H100 it assumes {Speeds().gpu_memory:.0f}), "
        f"{speeds.to_host:.1f} GB/s to the host ({Speeds().to_host:.0f}), and {speeds.write:.1f} s for a write. "
        f"It leaves out the pause of a restart.\n\n{table}"
    )


def largest_state(gpus: Record, work: Path, gigabytes: float | None) -> tuple[str, float]:
    """What limits the bytes of a rank, and to how many."""
    limits = gpu_workload.limits(gpus["count"], gpus["free"], free_bytes(), shutil.disk_usage(work).free)
    if gigabytes:
        limits["--gigabytes"] = gigabytes * 1e9
    elif "SIMULATED_GPUS" in os.environ:
        limits["the speed of the simulation"] = SIMULATED_STATE
    return min(limits.items(), key=lambda limit: limit[1])


def try_sizes(report: Report, gpus: Record, work: Path, most: float) -> tuple[Record, Record]:
    """The settings of the first model that leaves room on the GPUs, or of the last one, and its trial."""
    ranks, dtype = gpus["count"], "bfloat16" if gpus["has_bfloat16"] else "float32"
    for number, share in enumerate(TRIED_SHARES, 1):
        model = gpu_workload.model_for(ranks, share * most)
        state = model.parameters * gpu_workload.STATE_BYTES // ranks
        click.echo(title := f"{model.parameters:,} parameters on {ranks} GPUs, {state / 1e9:.2g} GB for each rank")
        settings = {"title": title, "ranks": ranks, "state": state, "dtype": dtype, **model._asdict()}
        trial = train(report, "nothing", TRIAL, settings | {"longest_step": 120.0}, work / f"trial-{number}")
        is_too_large = "out of memory" in (work / f"trial-{number}/log").read_text(errors="replace")
        if not is_too_large and trial.get("gpu_bytes", 0) <= FULLEST * gpus["free"]:
            break
    return settings, trial


def run_benchmark(report: Report, gpus: Record, work: Path, gigabytes: float | None, longer: int, quick: bool) -> None:
    """The whole run without protection, with Seamark and with dcp.async_save."""
    limit, most = largest_state(gpus, work, gigabytes)
    click.echo(said := f"The size is limited by {limit}.")
    report.sections += ["## A whole run", said]
    settings, trial = try_sizes(report, gpus, work, most)
    if "error" in trial:
        report.results["benchmark"] = "FAILED, also without Seamark"
        return
    report.sections.append(f"The training takes {100 * trial['gpu_bytes'] / gpus['free']:.0f} % of a GPU's memory.")
    ranks, state = settings["ranks"], settings["state"]
    step = median(each.seconds for each in trial["steps"][TRIAL.warm_up :])
    speed = disk_speed(work, min(ranks * state, 2e9))
    plan = (local_disk.QUICK_PLAN if quick else gpu_workload.plan_for(ranks, state, step, speed)).times(longer)
    settings |= {"save_every": round((plan.interval - 1) * step, 1), "longest_step": 10.0 + 5 * step}
    seconds = len(SYSTEMS) * (trial["seconds"] + plan.steps * step)
    click.echo(
        f"Three runs of {plan.steps} steps take at least {span(seconds)}; a smaller --gigabytes makes them shorter"
    )

    runs: dict[str, Record] = {}
    for system in SYSTEMS:
        runs[system] = train(report, system, plan, settings, work / system)
        if "error" in runs["nothing"]:
            break
    workload = {"settings": settings, "rounds": [{"plan": dataclasses.asdict(plan), "runs": runs}]}
    systems, errors = local_disk.evaluate(workload)
    report.results["benchmark"] = "FAILED" if errors else "passed"
    tables = [local_disk.described(workload, systems, errors)]
    if not errors:
        speeds = Speeds(gpus["gpu_memory"], gpus["to_host"], ranks * state / speed)
        tables.append(comparison(state, speeds, systems["seamark"][0], systems["dcp"][0]))
    click.echo("\n" + "\n\n".join(tables))
    # With these, the tables can be made again: local_disk.py --redraw.
    samples = json.dumps({"workload": workload}, separators=(",", ":"))
    report.sections += [*tables, f"<details><summary>All samples</summary>\n\n```json\n{samples}\n```\n</details>"]


@click.command(epilog=EXAMPLES, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--gigabytes", type=click.FloatRange(0, min_open=True), help="At most so much state for each GPU.")
@click.option("--longer", type=click.IntRange(1), default=1, help="So many times the steps, for less noise.")
@click.option("--quick", is_flag=True, help="One script, and a benchmark of 9 steps whose figures mean nothing.")
@click.option("--no-tests", is_flag=True, help="Leave out the tests and the generated scripts.")
@click.option(
    "--work-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the checkpoints below here, and keep the logs. Default: a temporary directory.",
)
@click.argument("for_pytest", nargs=-1, metavar="[-- ARGUMENTS OF PYTEST]")
def main(
    gigabytes: float | None,
    longer: int,
    quick: bool,
    no_tests: bool,
    work_dir: Path | None,
    for_pytest: tuple[str, ...],
) -> None:
    """Checks this host, runs Seamark's tests on its GPUs, and measures a training that fills them.

    It needs all visible GPUs for itself, and kills only its own processes. It writes one report into the working
    directory, without secrets, addresses or your name, and sends nothing anywhere.
    """
    report, path = Report(), Path(time.strftime("seamark-gpu-report-%Y%m%d-%H%M%S.md"))
    for name in os.environ.keys() - privacy.without_secrets(os.environ).keys():
        del os.environ[name]
    gpus, run = find_gpus(), options.BenchmarkRun("first_gpu_run", 0, None)
    notes = ["**The GPUs are simulated, so the times say nothing about real ones.**"] * ("SIMULATED_GPUS" in os.environ)
    notes += ["**With --quick, the benchmark's figures mean nothing.**"] * quick
    machine = run.facts["machine"]
    notes.append(
        f"Commit {run.version}, torch {run.facts['versions']['torch']}; {gpus['count']} x {gpus['name']}; "
        f"{machine['cores']} cores of {machine['processor']}, {machine['memory'] / 1e9:.0f} GB of memory."
    )
    with contextlib.ExitStack() as stack:
        try:
            work = stack.enter_context(options.work_directory(work_dir))
            file = stack.enter_context(path.open("x", encoding="utf-8"))
        except OSError as error:
            raise click.UsageError(
                f"can't make {error.filename} ({error.strerror}): choose another directory"
            ) from None
        try:
            with run.measuring():
                click.echo("== 1 of 5: the host")
                check_host(report, work)
                if not no_tests:
                    click.echo("== 2 of 5: the tests")
                    run_tests(report, for_pytest)
                    click.echo("== 3 of 5: generated scripts")
                    run_scripts(report, gpus, quick)
                click.echo("== 4 of 5: pinning")
                measure_pinning(report, min(MAX_PINNED, largest_state(gpus, work, gigabytes)[1]))
                click.echo("== 5 of 5: a whole run")
                run_benchmark(report, gpus, work, gigabytes, longer, quick)
        finally:
            print("# Seamark's first run on GPUs", report.summary(), *notes, *report.sections, sep="\n\n", file=file)
    said = [report.summary(), *notes[:-1], f"Please read {path.absolute()}, and attach it to an issue."]
    click.echo("\n" + "\n".join(said).replace("**", ""))
    run.finish("", {}, failed="FAILED" in report.summary())


if __name__ == "__main__":
    main(prog_name="scripts/first-gpu-run.sh")
