"""A race on two hosts with slow shared storage: what a kill, a lost host and a preemption cost, and what 30 days do.

An unchanged script with --auto-resume runs beside the same training with dcp.async_save. This needs root, iproute2 and
SeaweedFS.

\b
Examples:
  python benchmarks/whole_run.py --quick                             does it run here?
  python benchmarks/whole_run.py --json whole_run.json               all races; the same command continues them
  python benchmarks/whole_run.py --systems seamark --faults lost --rounds 1 --slowdowns 1 --work-dir logs
  python benchmarks/whole_run.py --redraw whole_run.json             the tables, without a new run
"""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import click
import psutil

from harness import command as options
from harness.provenance import REPOSITORY
from race import report, rules
from race.rules import ALL, FAULTS, Conditions
from race.running import Entry, Record, reference, run_race

sys.path.append(str(REPOSITORY / "tests"))
from support.buckets import seaweedfs
from support.machines import can_have_machines

QUICK = Conditions(megabytes=16, write=8.0, link=1.0, step=0.25, stall=0.05, setup=3.0, machine=2.0, notice=5.0)
CONDITIONS = {
    "megabytes": "The state of each host, a multiple of 4.",
    "write": "Seconds in which a host writes its state to the storage, or reads it.",
    "link": "Seconds in which a host sends its state to the other one.",
    "step": "Seconds of a step.",
    "stall": "Seconds for which a copy of the state blocks either system.",
    "setup": "Seconds from the script's imports to its first step.",
    "machine": "Seconds until a new machine is there.",
    "notice": "Seconds from SIGTERM to the end of a preempted machine.",
}
LONGEST_TRAINING = 1500.0
"""The seconds of steps that a race can have."""
STAGGER = 15.0
"""The seconds between the starts of two races, so that their imports don't meet."""
MEMORY = {"seamark": (1.85e9, 12), "dcp": (1.3e9, 6)}
"""What a race takes: the bytes of its programs, and the copies of a host's state."""
RESERVE = 3.5e9
"""The bytes for the storage server, and those that must be free, because Seamark would otherwise hold fewer copies."""


def condition_options[F: Callable[..., Any]](command: F) -> F:
    """Adds an option for each of the `Conditions`."""
    for name, meaning in reversed(CONDITIONS.items()):
        usual = getattr(Conditions(), name)
        kind = click.IntRange(4) if isinstance(usual, int) else click.FloatRange(0, min_open=True)
        command = click.option(f"--{name}", type=kind, help=f"{meaning}  [default: {usual:g}]")(command)
    return command


def entries(plan: Record, pythons: Mapping[str, str]) -> Iterator[tuple[Record, Entry]]:
    """Yields the key and the entry of each race, the longest first."""
    conditions = Conditions(**plan["conditions"])
    rounds = enumerate(rules.phases(plan["rounds"], plan["seed"]))
    for slowdown, system, (number, phases) in itertools.product(sorted(plan["slowdowns"])[::-1], pythons, rounds):
        # The peer keeps nothing on a host, so the preemption of both hosts is the same for it as that of one.
        faults = {kind: phases[kind] for kind in plan["faults"] if kind != ALL or system == "seamark"}
        slower = conditions._replace(write=conditions.write * slowdown)
        key = {"system": system, "slowdown": slowdown, "round": number}
        yield key, Entry(system, pythons[system], slower, plan["steps"], faults)


def earlier_races(path: Path | None, plan: Record) -> list[Record]:
    """Returns the races in the result file of an earlier run that need not be repeated."""
    if path is None or not path.exists():
        return []
    earlier = read_result(path)
    if earlier["plan"] != plan:
        raise click.UsageError(f"{path} has the races of other options: remove it, or choose another file")
    return [race for race in earlier["races"] if not report.problem_of(race, earlier["reference"])]


def read_result(path: Path) -> Record:
    """Returns the content of a result file."""
    try:
        result = json.loads(path.read_text())
        return {key: result[key] for key in ("plan", "reference", "races")}
    except (ValueError, KeyError, TypeError):
        raise click.UsageError(f"{path} is no result of this benchmark: write one with --json") from None


def memory_of(entry: Entry) -> float:
    """Returns the bytes that a race takes."""
    programs, copies = MEMORY[entry.system]
    return programs + copies * entry.conditions.size


def run_races(
    waiting: Sequence[tuple[Record, Entry]], memory: float, work: Path, port: int, keep: Callable[[Record], None]
) -> None:
    """Runs as many races side by side as fit into ``memory`` bytes, and passes each result to ``keep``."""
    stop = threading.Event()
    began = time.monotonic()

    def race(key: Record, entry: Entry) -> Record:
        name = report.name_of(key)

        def tell(line: str) -> None:
            click.echo(f"{time.monotonic() - began:4.0f} s  {name}  {line}", err=True)

        tell("starts")
        result = run_race(entry, work / name, port, stop, tell)
        tell(result.get("error", "has ended"))
        return key | result

    todo = [*waiting]
    running: dict[Future[Record], float] = {}
    with ThreadPoolExecutor(len(todo) or 1) as pool:
        try:
            while todo or running:
                room = memory - sum(running.values()) if running else math.inf
                if fitting := next((each for each in todo if memory_of(each[1]) <= room), None):
                    todo.remove(fitting)
                    running[pool.submit(race, *fitting)] = memory_of(fitting[1])
                for future in wait(running, STAGGER, FIRST_COMPLETED).done:
                    del running[future]
                    keep(future.result())
        finally:
            stop.set()


def check_machine() -> None:
    """Raises a ClickException that says what this machine lacks."""
    if reason := can_have_machines():
        raise click.ClickException(f"the race {reason}")
    if not all(map(shutil.which, ("weed", "ip", "tc"))):
        raise click.ClickException("the race needs iproute2, and SeaweedFS: scripts/provision.sh seaweedfs -- COMMAND")


def parse_slowdowns(_context: click.Context, _parameter: click.Parameter, value: str | None) -> list[float] | None:
    """Returns the factors of ``--slowdowns``."""
    factor = click.FloatRange(0, min_open=True)
    return None if value is None else sorted(set(map(factor, value.split(","))))


@click.command(help=__doc__)
@options.names_option("--systems", "systems", ("dcp", "seamark"), "Systems to run")
@options.names_option("--faults", "faults", FAULTS, "Faults of each race")
@click.option("--rounds", type=click.IntRange(1), help="Races of each system and storage.  [default: 3]")
@click.option("--slowdowns", callback=parse_slowdowns, help="Factors of --write, by commas.  [default: 1,5]")
@condition_options
@click.option("--quick", is_flag=True, help="One small round without the fault 'all', whose figures mean little.")
@click.option("--gigabytes", type=click.FloatRange(0), help="Memory for races side by side.  [default: what is free]")
@click.option("--seed", default=0, show_default=True, help="Chooses the round in which a fault has which phase.")
@click.option("--redraw", type=click.Path(True, dir_okay=False, path_type=Path), help="Print this file's tables.")
@options.peer_env_option("s3fs")
@options.json_option
@options.work_dir_option
def main(
    systems: tuple[str, ...],
    faults: tuple[str, ...],
    rounds: int | None,
    slowdowns: list[float] | None,
    quick: bool,
    gigabytes: float | None,
    seed: int,
    redraw: Path | None,
    peer_env: Path,
    json_path: Path | None,
    work_dir: Path | None,
    **given: float | None,
) -> None:
    if redraw is not None:
        sys.exit(int(show(read_result(redraw))))
    if json_path is not None and not json_path.parent.is_dir():
        raise click.UsageError(f"there is no directory {json_path.parent}: make it, or choose another place")
    conditions = (QUICK if quick else Conditions())._replace(**{name: value for name, value in given.items() if value})
    if conditions.megabytes % 4:
        raise click.UsageError("--megabytes must be a multiple of 4")
    check_machine()
    plan = {
        "conditions": conditions._asdict(),
        # Seamark's first checkpoint comes after minutes.
        "faults": [kind for kind in FAULTS if kind in faults and not (quick and kind == ALL and faults == FAULTS)],
        "rounds": rounds or (1 if quick else 3),
        "slowdowns": slowdowns or ([1.0] if quick else [1.0, 5.0]),
        "steps": round(LONGEST_TRAINING / conditions.step / (3 if quick else 1)),
        "seed": seed,
    }
    races = earlier_races(json_path, plan)
    run = options.BenchmarkRun("whole_run", seed, json_path)
    records = {"versions": dict(run.facts["versions"]), "plan": plan, "reference": {}, "races": races}
    pythons = dict.fromkeys(systems, sys.executable)
    if "dcp" in systems:
        peer, error = options.find_peer(peer_env, "s3fs", "s3fs")
        if error:
            raise click.ClickException(f"can't install s3fs for dcp ({error}): leave dcp out with --systems")
        pythons["dcp"] = str(peer.python)
        records["versions"]["s3fs"] = peer.version
    finished = set(map(report.name_of, races))
    waiting = [(key, entry) for key, entry in entries(plan, pythons) if report.name_of(key) not in finished]
    memory = psutil.virtual_memory().available - RESERVE if gigabytes is None else gigabytes * 1e9

    def keep(race: Record) -> None:
        races.append({"commit": run.version} | race)
        run.keep(records)

    # By default, Go lets the storage server take twice the memory that it needs.
    os.environ.setdefault("GOGC", "30")
    with run.measuring(), options.work_directory(work_dir) as work, seaweedfs() as port:
        right = run_race(reference(conditions, plan["steps"]), work / "reference", port, threading.Event(), print)
        if "error" in right:
            raise click.ClickException(f"the training fails without protection too: {right['error']}")
        records["reference"] = {"bits": right["bits"], "logs": right["logs"]}
        run_races(waiting, memory, work, port, keep)
    run.finish("", records if records["reference"] else records | {"races": []}, failed=show(records))


def show(result: Record) -> bool:
    """Prints the Markdown for a result. Returns whether a race has failed."""
    text, problems = report.described(result)
    click.echo("\n\n".join([text, *(f"FAILED {problem}" for problem in problems)]))
    return bool(problems)


if __name__ == "__main__":
    main()
