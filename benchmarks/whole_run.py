"""The time that a run loses to protection and faults: an unchanged script with ``--auto-resume``, and its peers."""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
import shutil
import sys
import time
from collections.abc import Sequence
from importlib import metadata, util
from pathlib import Path
from statistics import fmean
from typing import Any

import click

from harness import command as options
from harness.lost_time import TIMEOUT_AS_RUN, Costs, Plan, Step, costs, cpu_per_step
from harness.lost_time_report import NAMES, Systems, chart, markdown_table, paragraphs, with_error
from harness.processes import Command, Job, SystemFailed, end_descendants
from harness.provenance import REPOSITORY
from harness.replica_groups import STOP_DEADLINE, seamark_sources
from harness.systems import TRAINING

Record = dict[str, Any]

USUAL = {"ranks": 2, "longest_step": 10.0}
"""What a workload has unless it says otherwise. A run whose steps take longer, on average, has failed."""
MODEL = "HuggingFaceTB/SmolLM2-135M"
# The warm-up has two saves of a peer, which make its buffers. Each fault is halfway between two saves.
WORKLOADS: dict[str, tuple[Plan, Record]] = {
    "large": (
        Plan(interval=10, warm_up=25, steady=30, after_kill=10, faults=4),
        {"title": "1 GB for each rank, steps of 1 s", "model": None, "megabytes": 1000, "sleep": 1.0, "save_every": 9},
    ),
    "short": (
        Plan(interval=120, warm_up=300, steady=480, after_kill=120, faults=4),
        {
            "title": "100 MB for each rank, steps of 25 ms",
            "model": None,
            "megabytes": 100,
            "sleep": 0.02,
            "save_every": 2.8,
        },
    ),
    "finetuning": (
        Plan(interval=8, warm_up=20, steady=32, after_kill=8, faults=1),
        {"title": "SmolLM2-135M with FSDP2", "model": MODEL, "tokens": 64, "save_every": 30},
    ),
}
ONCE = ("nothing", "torch.save")
"""The systems that run only in the first round. Their noise is small beside the 30 minutes between two saves."""
BESIDE = {"plain": "nothing", "seamark": "seamark", "control": "nothing"}
"""The programs that share a core, and their systems. The control shows what the method finds where there is nothing."""
QUICK_PLAN = Plan(interval=2, warm_up=1, steady=6, after_kill=2, faults=1)
# glibc then keeps freed memory, as torch does on a GPU. New pages for each step's gradients make it slow and uneven.
KEEP_MEMORY = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**40)}
EXAMPLES = """\b
Examples:
  python benchmarks/whole_run.py --quick --workloads large       does it run here?
  python benchmarks/whole_run.py --json whole_run.json --svg whole_run.svg
  python benchmarks/whole_run.py --workloads short --rounds 6    smaller errors
  python benchmarks/whole_run.py --redraw whole_run.json --svg whole_run.svg
"""


def prepare_finetuning(model: str, directory: Path) -> str:
    """Downloads the model and tokenizes the manual, so that no restart waits for either. Returns the model's path."""
    from huggingface_hub import snapshot_download
    from tokenizers import Tokenizer

    path = snapshot_download(model, allow_patterns=["*.json", "model.safetensors"])
    text = "\n".join(page.read_text() for page in sorted((REPOSITORY / "docs").rglob("*.md")))
    (directory / "tokens.json").write_text(json.dumps(Tokenizer.from_file(f"{path}/tokenizer.json").encode(text).ids))
    return path


def launch(system: str, python: str, plan: Plan, settings: Record, first_step: int = 0) -> Command:
    """The command of one job of a training, which begins near ``first_step``."""
    told = json.dumps(
        {**settings, "interval": plan.interval, "steps": plan.steps, "faults": plan.kinds, "timeout": TIMEOUT_AS_RUN}
    )
    ranks = settings["ranks"]
    job = ["--standalone", "--nproc-per-node", str(ranks), "--max-restarts", str(ranks * plan.faults)]
    job += [str(TRAINING / "train_whole_run.py"), system, told]
    environment = KEEP_MEMORY if settings["model"] else {}
    if system == "seamark":
        if not first_step and plan.faults:
            # By default, the first checkpoint would come after minutes. The later jobs have the default interval.
            environment = environment | {"SEAMARK_SAVE_EVERY": str(settings["save_every"])}
        if next((kind for step, kind in plan.kinds.items() if step > first_step), "") == "hang":
            environment = environment | {"SEAMARK_IDLE_TIMEOUT": str(TIMEOUT_AS_RUN)}
        return Command([python, "-m", "seamarkd.cli", "run", "--auto-resume", *job], environment | seamark_sources())
    # With one store for all restarts, new workers may read the addresses of their predecessors, and hang.
    environment = environment | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    # lm-resiliency writes four states after SIGTERM, for which torchrun's usual 30 s can be too few.
    environment["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "120"
    return Command([python, "-m", "torch.distributed.run", "--local-addr", "127.0.0.1", *job], environment)


def finished_steps(by_rank: Sequence[Sequence[Record]], launched: float, faults: int) -> list[Step]:
    """Joins the reports of the ranks. Raises SystemFailed if the run had other restarts than the planned ones."""
    restarts = max(len({line["pid"] for line in lines}) for lines in by_rank) - 1
    if restarts != faults or len({tuple(line["step"] for line in lines) for lines in by_rank}) > 1:
        raise SystemFailed(f"not the planned run: {restarts} restarts for {faults} faults; --work-dir keeps the logs")
    return [
        Step(
            now[0]["step"],
            round(max(line["at"] for line in now) - max(line["at"] for line in before), 5),
            round(fmean(line["work"] for line in now), 5),
        )
        for before, now in itertools.pairwise([[{"at": launched}], *zip(*by_rank, strict=True)])
    ]


def read_reports(directory: Path, ranks: int) -> list[list[Record]]:
    """The lines that each rank has reported."""
    files = [(directory / f"reports/{rank}.jsonl").read_text() for rank in range(ranks)]
    return [[json.loads(line) for line in file.splitlines()] for file in files]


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
                job.stop(120.0) if kind == "preemption" else end_descendants()
                command = launch(system, python, plan, settings, step)
                environment = {**command.environment, "BENCHMARK_REPORTS": str(directory / "reports")}
                again = Command(["env", "--chdir", str(directory), *command.arguments], environment)
                job = Job([again], directory.with_name(f"{directory.name}-{step}"))
        job.wait(limit)
        by_rank = read_reports(directory, settings["ranks"])
        stepped = [[line for line in lines if "step" in line] for lines in by_rank]
        steps = finished_steps(stepped, launched, 0 if system == "nothing" else plan.faults)
        waits = [line["waits_before"] for line in by_rank[0] if "waits_before" in line]
        return {
            "seconds": time.monotonic() - launched,
            "bits": [lines[-1]["bits"] for lines in by_rank],
            "gpu_bytes": max(lines[-1]["gpu_bytes"] for lines in by_rank),
            "waits": sum(plan.warm_up <= step < plan.warm_up + plan.steady for step in waits),
            "steps": steps,
        }
    except SystemFailed as error:
        return {"error": str(error)}
    finally:
        job.stop(STOP_DEADLINE)
        # The next system must not pay for the writes of this one.
        shutil.rmtree(directory / "ckpt", ignore_errors=True)
        os.sync()


def share_a_core(plan: Plan, settings: Record, directory: Path) -> Record:
    """The CPU times of a step for each program in `BESIDE`, or an error.

    After the warm-up, their main threads run on one core at the same time, so its speed is the same for all.
    """
    directory.mkdir()
    settings = USUAL | settings
    sharing = {"core": max(os.sched_getaffinity(0)), "from": plan.warm_up, "ranks": len(BESIDE) * settings["ranks"]}
    plan, settings = dataclasses.replace(plan, faults=0), settings | {"sharing": sharing}
    jobs = [Job([launch(system, sys.executable, plan, settings)], directory / name) for name, system in BESIDE.items()]
    try:
        found = {}
        for job in jobs:
            job.wait(240.0 + settings["longest_step"] * plan.steps)
            by_rank = read_reports(job.directory, settings["ranks"])
            clocks = [[line["cpu"] for line in lines if line.get("step", -1) >= plan.warm_up] for lines in by_rank]
            found[job.directory.name] = cpu_per_step(clocks)
        return found
    except SystemFailed as error:
        return {"error": str(error)}
    finally:
        for job in jobs:
            job.stop(STOP_DEADLINE)


def has_started_over(run: Record) -> bool:
    """Whether a system had nothing to resume from. lm-resiliency has written nothing when its host is lost."""
    return sum(number == 0 for number, *_ in run.get("steps", ())) > 1


def bits_after_new_start(plan: Plan, settings: Record, directory: Path) -> list[str] | None:
    """The right result of a run that starts over after its first fault, and so begins with other values."""
    return train("nothing", sys.executable, plan, settings | {"sleep": 0.0, "earlier_faults": 1}, directory).get("bits")


def evaluate(workload: Record) -> tuple[Systems, list[str]]:
    """The costs in each round of each system that has the right result, and what went wrong with the others."""
    found: dict[str, list[Costs]] = {}
    errors = {}
    for turn in workload["rounds"]:
        plain, cpu = workload["rounds"][0]["runs"].get("nothing", {"error": "it has not run"}), turn.get("cpu", {})
        for system, run in turn["runs"].items():
            if error := run.get("error") or plain.get("error") or (system == "seamark" and cpu.get("error")):
                errors[system] = error
            elif run["bits"] != (workload.get("bits_after_new_start") if has_started_over(run) else plain["bits"]):
                errors[system] = "the final bits differ from those of the run without protection"
            elif system != "nothing":
                both = ([Step(*step) for step in each["steps"]] for each in (plain, run))
                kind = {"is_peer": system != "seamark", "is_tuned": system != "torch.save"}
                in_each_step = cpu["seamark"][0] - cpu["plain"][0] if "plain" in cpu else None
                found.setdefault(system, []).append(
                    costs(Plan(**turn["plan"]), *both, **kind, in_each_step=in_each_step)
                )
    right = {system: rounds for system, rounds in found.items() if system not in errors}
    return right, [*map(": ".join, errors.items())]


def cpu_table(rounds: Sequence[Record]) -> str:
    """The Markdown for the results of `share_a_core`."""

    def row(name: str, title: str) -> list[str]:
        more = ([1e3 * (cpu[name][thread] - cpu["plain"][thread]) for cpu in rounds] for thread in (0, 1))
        return [title, *(with_error(each, 2, "ms", "+") for each in more)]

    rows = [row("seamark", "Seamark"), row("control", "control: torchrun again")]
    return markdown_table(["CPU time per step, beyond torchrun", "main thread", "other threads"], rows)


def described(workload: Record, systems: Systems, errors: Sequence[str]) -> str:
    """The Markdown for what `evaluate` has found."""
    settings = workload["settings"]
    said = [f"### {settings['title']}"]
    if systems:
        said.append(
            f"A step without protection takes {next(iter(systems.values()))[0].step:.3f} s. "
            "Each system in the tables ends with the bits of a run without protection."
        )
        said += paragraphs(systems)
    if shared := [turn["cpu"] for turn in workload["rounds"] if "plain" in turn.get("cpu", {})]:
        said.append(cpu_table(shared))
    said += [
        f"{system} waited {run['waits']} times for the save before, which overstates its cost: use --longer."
        for turn in workload["rounds"]
        for system, run in turn["runs"].items()
        if run.get("waits")
    ]
    return "\n\n".join([*said, *(f"FAILED {error}" for error in errors)])


def show(workloads: Sequence[Record], svg_path: Path | None) -> bool:
    """Prints the Markdown, and draws the chart. Returns whether something has failed."""
    panels, failed = {}, False
    for workload in workloads:
        systems, errors = evaluate(workload)
        if systems:
            panels[workload["settings"]["title"]] = systems
        click.echo("\n" + described(workload, systems, errors))
        failed |= bool(errors)
    if svg_path is not None:
        svg_path.write_text(chart(panels))
    return failed


@click.command(epilog=EXAMPLES)
@options.names_option("--workloads", "names", tuple(WORKLOADS), "Workloads to run")
@options.names_option("--systems", "chosen", tuple(NAMES), "Systems to run beside the one without protection")
@click.option("--rounds", type=click.IntRange(1), default=3, help="Repetitions, from which the errors follow.")
@click.option("--longer", type=click.IntRange(1), default=1, help="So many times the steps in each phase and interval.")
@click.option("--quick", is_flag=True, help="9 steps and one kill; the figures mean nothing.")
@click.option("--svg", "svg_path", type=click.Path(dir_okay=False, path_type=Path), help="Draw the chart.")
@click.option("--redraw", type=click.File(), help="Run nothing: make the tables and the chart from this result file.")
@options.peer_env_option("lm-resiliency")
@options.json_option
@options.work_dir_option
def main(
    names: tuple[str, ...],
    chosen: tuple[str, ...],
    rounds: int,
    longer: int,
    quick: bool,
    svg_path: Path | None,
    redraw: Any,
    peer_env: Path,
    json_path: Path | None,
    work_dir: Path | None,
) -> None:
    """Time lost without faults and for each kind of them, and what follows for each rate of faults."""
    for path in (svg_path, json_path):
        if path is not None and not path.parent.is_dir():
            raise click.UsageError(f"there is no directory {path.parent}: make it, or choose another place")
    if redraw is not None:
        try:
            workloads = json.load(redraw)["workloads"]
        except (ValueError, KeyError, TypeError):
            raise click.UsageError(f"{redraw.name} is no result of this benchmark: write one with --json") from None
        sys.exit(int(show(workloads, svg_path)))
    if "finetuning" in names and not util.find_spec("transformers"):
        raise click.ClickException("the fine-tuning needs transformers: pip install transformers")
    run, workloads, versions = options.BenchmarkRun("whole_run", 0, json_path), [], {}
    with run.measuring(), options.work_directory(work_dir) as work:
        pythons = dict.fromkeys(("nothing", *chosen), sys.executable)
        if "lm-resiliency" in chosen:
            peer, error = options.find_peer(peer_env, "lm-resiliency", "lm_resiliency")
            if error:
                raise click.ClickException(f"can't install lm-resiliency ({error}): leave it out with --systems")
            pythons["lm-resiliency"], versions["lm-resiliency"] = str(peer.python), peer.version
        for name in dict.fromkeys(names):
            plan, settings = WORKLOADS[name]
            plan = (QUICK_PLAN if quick else plan).times(longer)
            settings, turns = settings | {"save_every": settings["save_every"] * longer}, []
            workloads.append({"name": name, "settings": settings, "rounds": turns})
            if settings["model"]:
                versions["transformers"] = metadata.version("transformers")
                settings = {**settings, "model": prepare_finetuning(settings["model"], work)}
            for number in range(1 if quick else rounds):
                turns.append(turn := {"plan": dataclasses.asdict(plan), "runs": (runs := {})})
                # A step that computes would take the core from the others.
                if "seamark" in chosen and "sleep" in settings:
                    turn["cpu"] = share_a_core(plan, settings, work / f"{name}-cpu-{number}")
                # The order alternates, so that a drift of the machine meets all systems alike.
                for system in [each for each in pythons if not (number and each in ONCE)][:: -1 if number % 2 else 1]:
                    done = runs[system] = train(
                        system, pythons[system], plan, settings, work / f"{name}-{system}-{number}"
                    )
                    click.echo(f"{name}, {system}: " + (done.get("error") or f"{done['seconds']:.0f} s"), err=True)
            if any(has_started_over(done) for turn in turns for done in turn["runs"].values()):
                workloads[-1]["bits_after_new_start"] = bits_after_new_start(plan, settings, work / f"{name}-new-start")
    records = {"versions": run.facts["versions"] | versions, "workloads": workloads}
    run.finish("", records, failed=show(workloads, svg_path))


if __name__ == "__main__":
    main()
