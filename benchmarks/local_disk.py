"""The time that a run loses on one host whose fast disk survives each fault: ``--auto-resume``, and its peers.

`first_gpu_run.py` measures its workload with the same functions.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import psutil

from harness import command as options
from harness import floor
from harness.lost_time import STALLS, TIMEOUT_AS_RUN, Costs, Plan, Step, costs
from harness.lost_time_report import NAMES, Systems, floor_table, paragraphs
from harness.processes import Command, Job, SystemFailed, end_descendants
from harness.replica_groups import STOP_DEADLINE, seamark_sources
from harness.systems import TRAINING
from seamark._storage.host_plan import MAIN_SHARE

Record = dict[str, Any]

USUAL = {"ranks": 2, "longest_step": 10.0}
"""What a workload has unless it says otherwise. A run whose steps take longer, on average, has failed."""
PLAN = Plan(interval=4, warm_up=10, steady=20, after_kill=4, faults=5)
"""The warm-up has two saves of a peer, which make its buffers. Each fault is halfway between two saves."""
SETTINGS = {
    "title": "400 MB for each rank, steps of 1 s",
    "megabytes": 400,
    "sleep": 1.0,
    "save_every": 1,
    # Four slow snapshots end the phase with a snapshot in each step.
    "slow_snapshot": 1.0,
    "slow_steps": 5,
}
ONCE = ("nothing", "torch.save")
"""The systems that have only one round. Their noise is small beside the 30 minutes between two saves."""
PAIRS, BYTES_OF_PAIR = 3, 2.2e9
"""The jobs with Seamark, and as many without, that measure the floor. Equal processes differ in speed."""
ENDLESS = Plan(interval=10**6, warm_up=10**6, steady=0, after_kill=1, faults=0)
QUICK_PLAN = Plan(interval=2, warm_up=1, steady=6, after_kill=2, faults=1)
EXAMPLES = """\b
Examples:
  python benchmarks/local_disk.py --quick --systems seamark,dcp      does it run here?
  python benchmarks/local_disk.py --full-rounds 1 --json local_disk.json
  python benchmarks/local_disk.py --redraw local_disk.json           the tables, without a new run
"""


def launch(system: str, python: str, plan: Plan, settings: Record, first_step: int = 0) -> Command:
    """The command of one job of a training, which begins near ``first_step``."""
    told = json.dumps(
        {**settings, "interval": plan.interval, "steps": plan.steps, "faults": plan.kinds, "timeout": TIMEOUT_AS_RUN}
    )
    ranks = settings["ranks"]
    job = ["--standalone", "--nproc-per-node", str(ranks), "--max-restarts", str(ranks * plan.faults)]
    job += [str(TRAINING / "train_local_disk.py"), system, told]
    environment = {}
    if system == "seamark":
        if not first_step and plan.faults:
            # By default, the first checkpoint would come after minutes. The later jobs have the default interval.
            environment = environment | {"SEAMARK_SAVE_EVERY": str(settings["save_every"])}
        if next((kind for step, kind in plan.kinds.items() if step > first_step), "") in STALLS:
            timeouts = ("SEAMARK_DEADLOCK_TIMEOUT", "SEAMARK_WAIT_TIMEOUT")
            environment = environment | dict.fromkeys(timeouts, str(TIMEOUT_AS_RUN))
        return Command([python, "-m", "seamarkd.cli", "run", "--auto-resume", *job], environment | seamark_sources())
    # With one store for all restarts, new workers may read the addresses of their predecessors, and hang.
    environment = environment | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    # lm-resiliency writes four states after SIGTERM, for which torchrun's usual 30 s can be too few.
    environment["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "120"
    return Command([python, "-m", "torch.distributed.run", "--local-addr", "127.0.0.1", *job], environment)


def steps_of(lines: Sequence[Record]) -> list[Record]:
    """A rank's reports of steps, each with whether the report of a snapshot precedes it."""
    return [
        line | {"has_snapshot": "snapshot" in before}
        for before, line in itertools.pairwise([{}, *lines])
        if "step" in line
    ]


def finished_steps(by_rank: Sequence[Sequence[Record]], launched: float, faults: int) -> list[Step]:
    """Joins the ranks' `steps_of`. Raises SystemFailed if the run had other restarts than the planned ones."""
    restarts = max(len({line["pid"] for line in lines}) for lines in by_rank) - 1
    if restarts != faults or len({tuple(line["step"] for line in lines) for lines in by_rank}) > 1:
        raise SystemFailed(f"not the planned run: {restarts} restarts for {faults} faults; --work-dir keeps the logs")
    return [
        Step(
            now[0]["step"],
            round(max(line["at"] for line in now) - max(line["at"] for line in before), 5),
            round(fmean(line["work"] for line in now), 5),
            now[0]["has_snapshot"],
        )
        for before, now in itertools.pairwise([[{"at": launched}], *zip(*by_rank, strict=True)])
    ]


def read_reports(directory: Path, ranks: int) -> list[list[Record]]:
    """The complete lines that each rank has reported."""
    files = [(directory / f"reports/{rank}.jsonl").read_text() for rank in range(ranks)]
    return [[json.loads(line) for line in file.split("\n")[:-1]] for file in files]


def wait_for_mark(job: Job, mark: Path, deadline: float) -> None:
    """Waits until the training has come to a fault that takes its whole job."""
    while not mark.exists():
        job.check_alive()
        if time.monotonic() > deadline:
            raise SystemFailed(f"has not come to {mark.name} in time: {job.last_words()}")
        time.sleep(0.1)


def train(system: str, python: str, plan: Plan, settings: Record, directory: Path) -> Record:
    """One whole run: its steps and each rank's final bits, or its error."""
    settings = USUAL | settings
    limit = 120.0 * (1 + plan.faults) + settings["longest_step"] * plan.steps
    launched, job = time.monotonic(), Job([launch(system, python, plan, settings)], directory)
    try:
        for step, kind in plan.kinds.items() if system != "nothing" else ():
            if kind in ("preemption", "lost host"):
                wait_for_mark(job, directory / f"failed-{step}", launched + limit)
                job.stop(min(120.0, launched + limit - time.monotonic())) if kind == "preemption" else end_descendants()
                command = launch(system, python, plan, settings, step)
                environment = {**command.environment, "BENCHMARK_REPORTS": str(directory / "reports")}
                again = Command(["env", "--chdir", str(directory), *command.arguments], environment)
                job = Job([again], directory.with_name(f"{directory.name}-{step}"))
        job.wait(launched + limit - time.monotonic())
        by_rank = read_reports(directory, settings["ranks"])
        steps = finished_steps([*map(steps_of, by_rank)], launched, 0 if system == "nothing" else plan.faults)
        waits = [line["waits_before"] for line in by_rank[0] if "waits_before" in line]
        return {
            "seconds": time.monotonic() - launched,
            "bits": [lines[-1]["bits"] for lines in by_rank],
            "gpu_bytes": max(lines[-1]["gpu_bytes"] for lines in by_rank),
            "waits": sum(plan.warm_up <= step < plan.warm_up + plan.steady for step in waits),
            "steps": steps,
        }
    except (SystemFailed, OSError, LookupError) as error:
        return {"error": str(error)}
    finally:
        job.stop(STOP_DEADLINE)
        # The next system must not pay for the writes of this one.
        shutil.rmtree(directory / "ckpt", ignore_errors=True)
        os.sync()


def start_pairs(settings: Record, pairs: int, directory: Path) -> list[tuple[Job, ...]]:
    """Starts so many jobs with Seamark, each with its control."""
    return [
        tuple(
            Job([launch(system, sys.executable, ENDLESS, settings)], directory / f"{system}-{number}")
            for system in ("seamark", "nothing")
        )
        for number in range(pairs)
    ]


def wait_until_calm(jobs: Sequence[Job], seconds: float, deadline: float) -> None:
    """Waits until each of Seamark's jobs has had no snapshot for so many seconds, or until the deadline."""
    while (now := time.monotonic()) < deadline:
        latest = [floor.last_snapshot(read_reports(job.directory, USUAL["ranks"])) or now for job in jobs]
        if now >= max(latest) + seconds:
            return
        time.sleep(min(max(latest) + seconds, deadline) - now)


def measure_floor(settings: Record, pairs: int, scale: float, directory: Path) -> Record:
    """The pairs of jobs, and the errors of those that have failed.

    All run at the same time. Their main threads share one core, so its speed is the same for them.
    ``scale`` multiplies the measured times.
    """
    directory.mkdir()
    settling, settled = min(scale, 1.0) * floor.SETTLING, scale * floor.SETTLED
    # The last step that begins in the measured time has to end.
    calm = settling + settled + 3.0
    # With this cost, the default schedule leaves more than that time between two snapshots, as in an old run.
    slow_snapshot = 1.3 * MAIN_SHARE * calm
    ranks = 2 * pairs * USUAL["ranks"]
    sharing = {"core": min(os.sched_getaffinity(0)), "from": 1, "ranks": ranks}
    # A step between two snapshots touches none of the bytes, and so many jobs need the memory.
    small = {"megabytes": 5, "slow_snapshot": slow_snapshot, "slow_steps": ENDLESS.steps, "sharing": sharing}
    try:
        all_pairs = start_pairs(USUAL | settings | small, pairs, directory)
        deadline = time.monotonic() + 60.0 + 5.0 * ranks
        while len(list(directory.glob("ready-*"))) < ranks:
            for job in itertools.chain(*all_pairs):
                job.check_alive()
            if time.monotonic() > deadline:
                raise SystemFailed("the jobs have not started in time")
            time.sleep(0.5)
        wait_until_calm([ours for ours, _ in all_pairs], calm, time.monotonic() + 1.5 * calm + 30.0)
    except SystemFailed as error:
        return {"pairs": [], "errors": [str(error)]}
    finally:
        end_descendants()
    return compare_pairs(all_pairs, settling, settled)


def compare_pairs(jobs: Sequence[Sequence[Job]], settling: float, settled: float) -> Record:
    """The result of `measure_floor`."""
    pairs, errors = [], []
    for both in jobs:
        try:
            pairs.append(floor.pair(*(read_reports(job.directory, USUAL["ranks"]) for job in both), settling, settled))
        except ValueError as error:
            errors.append(f"{both[0].directory.name}: {error}")
    return {"pairs": pairs, "errors": errors}


def pairs_of(workload: Record) -> list[floor.Pair]:
    """The pairs of jobs that have measured a workload's floor."""
    stored = workload.get("floor", {}).get("pairs", ())
    return [floor.Pair(floor.CpuPerStep(*ours), floor.CpuPerStep(*control), steps) for ours, control, steps in stored]


def has_started_over(run: Record) -> bool:
    """Whether a system had nothing to resume from. lm-resiliency has written nothing when its host is lost."""
    return sum(number == 0 for number, *_ in run.get("steps", ())) > 1


def reference_of(workload: Record, plan: Plan, run: Record) -> str:
    """The workload's key for the right bits of a run, or "" if they are those of the run without protection.

    A run with fewer faults has fewer steps, and one that starts over after its first fault begins with other values.
    """
    is_short = plan != Plan(**workload["rounds"][0]["plan"])
    parts = ["of_short_run"] * is_short + ["after_new_start"] * has_started_over(run)
    return "_".join(["bits", *parts]) if parts else ""


def evaluate(workload: Record) -> tuple[Systems, list[str]]:
    """The costs in each round that has ended well, and what went wrong. Wrong bits exclude all rounds of a system."""
    found: dict[str, list[Costs]] = {}
    errors = [f"the floor: {error}" for error in workload.get("floor", {}).get("errors", ())]
    wrong, precise = set(), {}
    if pairs := pairs_of(workload):
        precise["in_each_step"] = fmean(pair.floor for pair in pairs)
        precise["after_copy"] = max(0.0, fmean(pair.after_snapshot for pair in pairs))
    for turn in workload["rounds"]:
        plain = workload["rounds"][0]["runs"].get("nothing", {"error": "it has not run"})
        for system, run in turn["runs"].items():
            plan = Plan(**turn["plan"] | {"faults": run.get("faults", turn["plan"]["faults"])})
            if error := run.get("error") or plain.get("error"):
                errors.append(f"{system}: {error}")
            elif run["bits"] != (workload.get(key) if (key := reference_of(workload, plan, run)) else plain["bits"]):
                errors.append(f"{system}: the final bits differ from those of the run without protection")
                wrong.add(system)
            elif system != "nothing":
                both = ([Step(*step) for step in each["steps"]] for each in (plain, run))
                kind = {"is_peer": system != "seamark", "is_tuned": system != "torch.save"}
                try:
                    measured = costs(plan, *both, **kind, **precise)
                except ValueError as reason:
                    errors.append(f"{system}: {reason}")
                else:
                    found.setdefault(system, []).append(measured)
    return {system: found[system] for system in NAMES if system in found and system not in wrong}, errors


def described(workload: Record, systems: Systems, errors: Sequence[str]) -> str:
    """The Markdown for what `evaluate` has found."""
    settings, pairs = workload["settings"], pairs_of(workload)
    said = [f"### {settings['title']}"]
    if systems:
        said.append(
            f"A step without protection takes {next(iter(systems.values()))[0].step:.3f} s. "
            "Each system in the tables ends with the bits of a run without protection."
        )
        said += paragraphs(systems, pairs)
    if pairs:
        said.append(floor_table(pairs))
    said += [
        f"{system} waited {run['waits']} times for the save before, which overstates its cost: use --longer."
        for turn in workload["rounds"]
        for system, run in turn["runs"].items()
        if run.get("waits")
    ]
    return "\n\n".join([*said, *(f"FAILED {error}" for error in errors)])


def show(workload: Record) -> bool:
    """Prints the Markdown. Returns whether something has failed."""
    systems, errors = evaluate(workload)
    click.echo("\n" + described(workload, systems, errors))
    return bool(errors)


def order_of_runs(systems: Sequence[str], rounds: int) -> Iterator[tuple[int, str]]:
    """Yields the round and the system of each run. What a stop would lose first matters least."""
    repeated = [system for system in systems if system not in ONCE]
    for number in range(rounds):
        # The order alternates, so that a drift of the machine meets all systems alike.
        for system in repeated[:: -1 if number % 2 else 1] if number else ["nothing", *repeated]:
            yield number, system
    if "torch.save" in systems:
        yield 0, "torch.save"


def add_run(workload: Record, number: int, system: str, python: str, work: Path, full_rounds: int) -> str:
    """Adds a run to a round of the workload. Returns a line of progress.

    Once a system has had all faults in ``full_rounds`` runs, its only fault is a kill.
    """
    turns, settings = workload["rounds"], workload["settings"]
    plan = Plan(**turns[number]["plan"])
    if sum("seconds" in turn["runs"].get(system, ()) for turn in turns) >= full_rounds:
        plan = dataclasses.replace(plan, faults=1)
    if system == "nothing":
        # Only its steady phase is compared.
        settings = settings | {"sleeps_in": [plan.warm_up - 2, plan.warm_up + plan.steady]}
    place = work / f"{system}-{number}"
    run = train(system, python, plan, settings, place)
    if "bits" in run and (key := reference_of(workload, plan, run)) and not workload.get(key):
        sleepless = settings | {"sleep": 0.0, "earlier_faults": int(has_started_over(run))}
        reference = train("nothing", sys.executable, plan, sleepless, place.with_name(f"{place.name}-reference"))
        workload[key] = reference.get("bits")
    turns[number]["runs"][system] = run | {"faults": plan.faults}
    return f"{system}: " + (run.get("error") or f"{run['seconds']:.0f} s")


def new_workload(rounds: int, longer: int) -> Record:
    """The workload's record in the result file, still without runs."""
    turns = [{"plan": dataclasses.asdict(PLAN.times(longer)), "runs": {}} for _ in range(rounds)]
    return {"settings": SETTINGS | {"save_every": SETTINGS["save_every"] * longer}, "rounds": turns}


@click.command(epilog=EXAMPLES)
@options.names_option("--systems", "chosen", tuple(NAMES), "Systems to run beside the one without protection")
@click.option("--rounds", type=click.IntRange(1), default=3, help="Repetitions, from which the errors follow.")
@click.option("--full-rounds", type=click.IntRange(1), help="After so many rounds, the only fault is a kill.")
@click.option("--longer", type=click.IntRange(1), default=1, help="So many times the steps in each phase and interval.")
@click.option("--quick", is_flag=True, help="One round and a short floor, whose figure means nothing.")
@click.option("--redraw", type=click.File(), help="Run nothing: make the tables from this result file.")
@options.peer_env_option("lm-resiliency")
@options.json_option
@options.work_dir_option
def main(
    chosen: tuple[str, ...],
    rounds: int,
    full_rounds: int | None,
    longer: int,
    quick: bool,
    redraw: Any,
    peer_env: Path,
    json_path: Path | None,
    work_dir: Path | None,
) -> None:
    """Time lost without faults and for each kind of them, and what follows for each rate of faults."""
    if json_path is not None and not json_path.parent.is_dir():
        raise click.UsageError(f"there is no directory {json_path.parent}: make it, or choose another place")
    if redraw is not None:
        try:
            workload = json.load(redraw)["workload"]
        except (ValueError, KeyError, TypeError):
            raise click.UsageError(f"{redraw.name} is no result of this benchmark: write one with --json") from None
        sys.exit(int(show(workload)))
    rounds = 1 if quick else rounds
    run = options.BenchmarkRun("local_disk", 0, json_path)
    workload = new_workload(rounds, longer)
    versions = dict(run.facts["versions"])
    records = {"versions": versions, "workload": workload}
    with run.measuring(), options.work_directory(work_dir) as work:
        pythons = dict.fromkeys(("nothing", *chosen), sys.executable)
        if "lm-resiliency" in chosen:
            peer, error = options.find_peer(peer_env, "lm-resiliency", "lm_resiliency")
            if error:
                raise click.ClickException(f"can't install lm-resiliency ({error}): leave it out with --systems")
            pythons["lm-resiliency"], versions["lm-resiliency"] = str(peer.python), peer.version
        if "seamark" in chosen:
            room = int(psutil.virtual_memory().available / BYTES_OF_PAIR)
            pairs, scale = (1, 0.1) if quick else (max(1, min(PAIRS, room)), longer)
            workload["floor"] = measure_floor(workload["settings"], pairs, scale, work / "floor")
            click.echo("the floor: " + ("; ".join(workload["floor"]["errors"]) or f"{pairs} pairs"), err=True)
            run.keep(records)
        for number, system in order_of_runs([*pythons], rounds):
            click.echo(add_run(workload, number, system, pythons[system], work, full_rounds or rounds), err=True)
            run.keep(records)
    run.finish("", records, failed=show(workload))


if __name__ == "__main__":
    main()
