"""The tables of the race, as Markdown."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any

from harness.lost_time import DAY, HOUR
from harness.lost_time_report import NAMES, markdown_table, percent
from race import long_run, rules
from race.long_run import Measured
from race.rules import ALL, KILL, LOST, NOTICE, RaceStep, Span

Record = Mapping[str, Any]

SYSTEMS = ("seamark", "dcp")
TITLES = {KILL: "a kill", LOST: "a lost host", NOTICE: "a preempted host", ALL: "both hosts preempted"}
SOURCES = {rules.MEMORY: "memory", rules.OTHER_HOST: "other host", rules.STORAGE: "storage"}
RATES = {"2 hours": 2 * HOUR, "day": DAY, "month": 30 * DAY}
HEADLINES = (("an owned cluster", "2 hours"), ("spot machines", "2 hours"), ("an owned cluster", "month"))
"""The computed rows of the summary."""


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
        stall=fmean(stall.seconds for stall in stalls) if stalls else 0.0,
        steps_per_stall=fmean(stall.distance for stall in stalls) if stalls else 0.0,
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
        "the stall of a copy": lambda system: f"{system.stall:.2f} s" if system.stall else "",
        "steps between two stalls": lambda system: f"{system.steps_per_stall:.0f}" if system.stall else "",
        "the write of a checkpoint": lambda system: f"{system.write:.0f} s" if system.write else "",
        "a copy to the other host": lambda system: f"{system.copy:.0f} s" if system.copy else "",
    }
    rows = [[what, *map(cell, systems.values())] for what, cell in cells.items()]
    return markdown_table(["measured", *map(NAMES.get, systems)], rows)


def _losses(systems: Mapping[str, Measured], cases: Iterable[tuple[str, str]]) -> dict[str, tuple[float, float]]:
    """Returns the computed losses of Seamark and of the peer, for each mix and rate of failures in ``cases``."""
    return {
        f"{mix}, a failure every {rate}": (
            long_run.lost_by_seamark(systems["seamark"], long_run.MIXES[mix], RATES[rate]),
            long_run.lost_by_peer(systems["dcp"], long_run.MIXES[mix], RATES[rate]),
        )
        for mix, rate in cases
    }


def long_run_table(systems: Mapping[str, Measured]) -> str:
    """Returns the computed loss for each mix and rate of failures."""
    losses = _losses(systems, itertools.product(long_run.MIXES, RATES))
    rows = [[title, percent(ours), percent(peers), f"{ours / peers:.2f}"] for title, (ours, peers) in losses.items()]
    return markdown_table(["computed: time lost in 30 days", *map(NAMES.get, SYSTEMS), "ratio"], rows)


def _is_complete(systems: Mapping[str, Measured]) -> bool:
    """Returns whether both systems have had all their faults, and a stall between them."""
    has_stalls = all(name in systems and systems[name].stall > 0 for name in SYSTEMS)
    return has_stalls and len(systems["seamark"].faults) == len(TITLES)


def summary_table(by_write: Mapping[float, Mapping[str, Measured]]) -> str:
    """Returns the main figures of both systems, for each time that the storage takes."""
    columns = []
    for systems in by_write.values():
        cells = {}
        for kind in (KILL, LOST, NOTICE):
            ours, peers = (fmean(_costs(systems[name], kind)) for name in SYSTEMS)
            cells[f"{TITLES[kind].capitalize()}, measured"] = f"{ours:.0f} s / {peers:.0f} s ({ours / peers:.2f})"
        for title, (ours, peers) in _losses(systems, HEADLINES).items():
            cells[f"{title.capitalize()}, computed"] = f"{percent(ours)} / {percent(peers)} ({ours / peers:.2f})"
        columns.append(cells)
    headings = ["Seamark / `dcp.async_save` (ratio)", *(f"A write takes {write:g} s" for write in by_write)]
    return markdown_table(headings, [[title, *(cells[title] for cells in columns)] for title in columns[0]])


def _load(races: Sequence[Record]) -> str:
    """Returns the sentences on how many races there were, and how busy the machine was."""
    rounds = Counter(NAMES[race["system"]] for race in races)
    in_pauses = [100 * fault["cpu_busy"] for race in races for fault in race["faults"]]
    return (
        f"Rounds: {', '.join(f'{count} with {name}' for name, count in sorted(rounds.items()))}. The machine's cores "
        f"were {100 * fmean(race['cpu_busy'] for race in races):.0f} % busy during the races, and "
        f"{min(in_pauses):.0f} to {max(in_pauses):.0f} % during a pause."
    )


def described(result: Record) -> tuple[str, list[str]]:
    """Returns the Markdown for the races that have ended with the right result, and the problems of the others."""
    problems = {name_of(race): problem_of(race, result["reference"]) for race in result["races"]}
    right = [race for race in result["races"] if not problems[name_of(race)]]
    parts = []
    complete = {}
    for slowdown in sorted({race["slowdown"] for race in right}):
        write = result["plan"]["conditions"]["write"] * slowdown
        races = [race for race in right if race["slowdown"] == slowdown]
        by_system = {name: [race for race in races if race["system"] == name] for name in SYSTEMS}
        systems = {name: measured(own) for name, own in by_system.items() if own}
        parts += [f"### Storage that takes {write:g} s", _load(races), faults_table(systems), saves_table(systems)]
        if _is_complete(systems):
            parts.append(long_run_table(systems))
            complete[write] = systems
    if complete:
        parts += ["### Summary", summary_table(complete)]
    return "\n\n".join(parts), [f"{name}: {problem}" for name, problem in problems.items() if problem]
