"""The tables of the race, as Markdown."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from harness.lost_time import DAY, HOUR
from harness.lost_time_report import NAMES, markdown_table, percent
from race import long_run, rules
from race.long_run import Measured
from race.rules import ALL, KILL, LOST, NOTICE, Conditions, RaceStep, Span

Record = Mapping[str, Any]

SYSTEMS = ("seamark", "dcp")
TITLES = {KILL: "a kill", LOST: "a lost host", NOTICE: "a preempted host", ALL: "both hosts preempted"}
SOURCES = {rules.MEMORY: "memory", rules.OTHER_HOST: "other host", rules.STORAGE: "storage"}
RATES = {"2 hours": 2 * HOUR, "day": DAY, "month": 30 * DAY}


def name_of(race: Record) -> str:
    """Returns the name of a race in messages, and of its directory."""
    return f"{race['system']}-{race['slowdown']:g}x-{race['round'] + 1}"


def problem_of(race: Record, reference: Record) -> str:
    """Returns why the figures of a race don't count, or an empty string."""
    if "error" in race:
        return race["error"]
    if race["bits"] != reference["bits"]:
        return "the final bits differ from those of the run without faults"
    # The peer's log stays on the host that wrote it.
    if race["system"] == "seamark" and race["logs"] != reference["logs"]:
        return "the logs differ from those of the run without faults"
    return ""


def measured(races: Sequence[Record]) -> Measured:
    """Returns what the rounds of one system on one storage have measured."""
    steps = [[RaceStep(*step) for step in race["steps"]] for race in races]
    faults: dict[str, list[rules.Outcome]] = {}
    for race, own in zip(races, steps, strict=True):
        for kind, outcome in rules.outcomes(own, race["faults"]).items():
            faults.setdefault(kind, []).append(outcome)
    stalls = [stall for own in steps for stall in rules.stalls(own)]

    def mean_seconds(key: str) -> float:
        spans = [Span(*span) for race in races for span in race[key]]
        return fmean(span.ended - span.began for span in spans) if spans else 0.0

    return Measured(
        step=fmean(map(rules.usual_step, steps)),
        stall=fmean(stalls) if stalls else 0.0,
        steps_per_stall=sum(map(len, steps)) / max(1, len(stalls)),
        write=mean_seconds("writes"),
        copy=mean_seconds("copies"),
        faults=faults,
    )


def _with_range(values: Sequence[float], unit: str = "") -> str:
    mean = f"{fmean(values):.0f}{unit}"
    low = f"{min(values):.0f}"
    high = f"{max(values):.0f}"
    return mean if low == high else f"{mean} ({low} to {high})"


def _costs(system: Measured, kind: str) -> list[float]:
    return [each.pause + each.repeated * system.step for each in system.faults[kind]]


def faults_table(systems: Mapping[str, Measured]) -> str:
    """Returns the pause and the repeated steps of each fault."""
    rows = []
    for kind in TITLES:
        having = {name: system for name, system in systems.items() if kind in system.faults}
        for name, system in having.items():
            outcomes = system.faults[kind]
            sources = ", ".join(sorted({SOURCES[each.source] for each in outcomes}))
            row = [TITLES[kind], NAMES[name], sources, _with_range([each.pause for each in outcomes], " s")]
            # The moment of this fault is not spread over the save cycle.
            if kind != ALL:
                row += [_with_range([each.repeated for each in outcomes]), _with_range(_costs(system, kind), " s")]
            if name == "seamark" and "dcp" in having:
                row.append(f"{fmean(_costs(system, kind)) / fmean(_costs(having['dcp'], kind)):.2f}")
            rows.append(row + [""] * (7 - len(row)))
    return markdown_table(["measured", "system", "state from", "pause", "repeated steps", "both", "ratio"], rows)


def saves_table(systems: Mapping[str, Measured]) -> str:
    """Returns what the saves between the faults have cost."""
    cells: dict[str, Callable[[Measured], str]] = {
        "a step": lambda system: f"{system.step:.3f} s",
        "the stall of a copy": lambda system: f"{system.stall:.2f} s",
        "steps per stall": lambda system: f"{system.steps_per_stall:.0f}",
        "the write of a checkpoint": lambda system: f"{system.write:.0f} s" if system.write else "",
        "a copy to the other host": lambda system: f"{system.copy:.0f} s" if system.copy else "",
    }
    rows = [[what, *map(cell, systems.values())] for what, cell in cells.items()]
    return markdown_table(["measured", *map(NAMES.get, systems)], rows)


def long_run_table(ours: Measured, peer: Measured) -> str:
    """Returns the computed loss for each mix and rate of failures."""
    rows = []
    for title, mix in long_run.MIXES.items():
        for rate, between_faults in RATES.items():
            lost = long_run.lost_by_seamark(ours, mix, between_faults)
            peers = long_run.lost_by_peer(peer, mix, between_faults)
            rows.append([f"{title}, a failure every {rate}", percent(lost), percent(peers), f"{lost / peers:.2f}"])
    return markdown_table(["computed: time lost in 30 days", *map(NAMES.get, SYSTEMS), "ratio"], rows)


def _section(conditions: Conditions, slowdown: float, races: Sequence[Record]) -> Iterator[str]:
    by_system = {name: [race for race in races if race["system"] == name] for name in SYSTEMS}
    systems = {name: measured(own) for name, own in by_system.items() if own}
    rounds = ", ".join(f"{len(by_system[name])} with {NAMES[name]}" for name in systems)
    busy = [fault["cpu_busy"] for race in races for fault in race["faults"]] or [0.0]
    yield f"### Storage that takes {conditions.write * slowdown:g} s"
    yield (
        f"Rounds: {rounds}. The machine's cores were {100 * fmean(race['cpu_busy'] for race in races):.0f} % busy "
        f"during the races, and {100 * min(busy):.0f} to {100 * max(busy):.0f} % during a pause."
    )
    yield faults_table(systems)
    yield saves_table(systems)
    if len(systems) == len(SYSTEMS) and len(systems["seamark"].faults) == len(TITLES):
        yield long_run_table(systems["seamark"], systems["dcp"])


def described(result: Record) -> tuple[str, list[str]]:
    """Returns the Markdown for the races that have ended with the right result, and the problems of the others."""
    conditions = Conditions(**result["plan"]["conditions"])
    problems = {name_of(race): problem_of(race, result["reference"]) for race in result["races"]}
    right = [race for race in result["races"] if race.get("faults") and not problems[name_of(race)]]
    parts = []
    for slowdown in sorted({race["slowdown"] for race in right}):
        parts += _section(conditions, slowdown, [race for race in right if race["slowdown"] == slowdown])
    return "\n\n".join(parts), [f"{name}: {problem}" for name, problem in problems.items() if problem]
