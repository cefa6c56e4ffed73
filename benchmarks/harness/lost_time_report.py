"""The tables of `local_disk.py`, as Markdown."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean

from harness.floor import Pair
from harness.intervals import estimate
from harness.lost_time import (
    DAY,
    DENSEST,
    HOUR,
    KILLS,
    KINDS,
    MIX,
    RAREST,
    SHORT_TIMEOUT,
    SHORT_TIMEOUTS,
    Costs,
    Kill,
)

NAMES = {"seamark": "Seamark", "dcp": "dcp.async_save", "lm-resiliency": "lm-resiliency", "torch.save": "torch.save"}
TICKS = {"month": RAREST, "week": 7 * DAY, "day": DAY, "6 h": 6 * HOUR, "hour": HOUR, "10 min": DENSEST}
Systems = Mapping[str, Sequence[Costs]]
"""The costs of each system in each of its rounds."""


def percent(share: float) -> str:
    """With the digits that count."""
    return f"{100 * share:.{2 if abs(share) < 0.01 else 1}f} %"


def span(seconds: float) -> str:
    """In the largest unit of which it has two."""
    units = ((DAY, "days"), (HOUR, "h"), (60, "min"))
    return next((f"{seconds / size:.0f} {unit}" for size, unit in units if seconds >= 2 * size), f"{seconds:.0f} s")


def markdown_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """To paste into the page of the benchmarks."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([first, "|---" * len(headings) + "|", *others])


def _error(values: Sequence[float]) -> float:
    """Returns half of the 95 % interval of their mean, which is infinite for one value."""
    found = estimate(values)
    return found.high - found.value


def _figure(value: float, error: float, digits: int, unit: str = "", sign: str = "") -> str:
    shown = f" ± {error:.{digits}f}" if math.isfinite(error) else ""
    return f"{value:{sign}.{digits}f}{shown} {unit}".strip()


def with_error(values: Sequence[float], digits: int, unit: str = "", sign: str = "") -> str:
    """The mean of the rounds, and half of its 95 % interval if there are several."""
    return _figure(fmean(values), _error(values), digits, unit, sign)


def _completed(rounds: Sequence[Costs]) -> list[Costs]:
    """Gives each round the kinds of faults that it has not had, as the mean of the other rounds."""
    means = {}
    for kind in KINDS:
        if faults := [costs.faults[kind] for costs in rounds if kind in costs.faults]:
            means[kind] = Kill(*map(fmean, zip(*faults, strict=True)))
    return [dataclasses.replace(costs, faults=means | dict(costs.faults)) for costs in rounds]


def _comparable(systems: Systems) -> tuple[Mapping[str, float], Systems]:
    """Returns the mix of faults for the computed figures, and the systems that have had all of its kinds."""
    completed = {name: _completed(rounds) for name, rounds in systems.items()}
    with_all = {name: rounds for name, rounds in completed.items() if len(rounds[0].faults) == len(KINDS)}
    return (MIX, with_all) if with_all else (KILLS, completed)


def _measured(rounds: Sequence[Costs], floors: Sequence[float]) -> dict[str, str]:
    def of_fault(kind: str) -> str:
        faults = [costs.faults[kind] for costs in rounds if kind in costs.faults]
        if not faults:
            return ""
        pause, afterwards = [each.pause for each in faults], [max(0.0, each.afterwards) for each in faults]
        total = with_error([*map(sum, zip(pause, afterwards, strict=True))], 1, "s")
        return f"{total} ({fmean(pause):.1f} + {fmean(afterwards):.1f})"

    constants = floors or [100 * fmean(cycle.constant for cycle in costs.cycles) for costs in rounds]
    return {
        "rounds": str(len(rounds)),
        "a step between two copies": "" if rounds[0].is_peer else with_error(constants, 3, "%"),
        "one copy": with_error([costs.mean.copy for costs in rounds], 3, "s"),
        "lost beside its write": with_error([costs.mean.write for costs in rounds], 3, "s"),
        **{f"a {kind} (pause + afterwards)": of_fault(kind) for kind in reversed(KINDS)},
    }


def _rates(mix: Mapping[str, float]) -> dict[str, Callable[[Costs], float]]:
    """The computed rows, as functions from a round's costs to the share of the time that is lost."""
    usual = {tick: TICKS[tick] for tick in ("month", "day", "hour")}
    if mix is not MIX:
        return {f"a kill every {tick}": partial(Costs.lost, between_faults=time) for tick, time in usual.items()}

    def with_defaults(costs: Costs, between_faults: float, mix: Mapping[str, float]) -> float:
        return costs.lost(between_faults, mix, timeouts=costs.default_timeouts)

    variants = (
        ("", Costs.lost, TICKS),
        (", in a run of one day", partial(Costs.lost, length=DAY), usual),
        (f", all timeouts {SHORT_TIMEOUT:g} s", partial(Costs.lost, timeouts=SHORT_TIMEOUTS), ("hour",)),
        (", each system's default timeouts", with_defaults, ("day", "hour")),
    )
    return {
        f"a failure every {tick}{variant}": partial(lost, between_faults=TICKS[tick], mix=MIX)
        for variant, lost, ticks in variants
        for tick in ticks
    }


def _error_of_difference(ours: Sequence[float], theirs: Sequence[float]) -> float:
    if len(ours) != len(theirs):
        return math.hypot(_error(ours), _error(theirs))
    # The runs of a round are a pair, which shares the state of the machine.
    return _error([a - b for a, b in zip(ours, theirs, strict=True)])


def paragraphs(systems: Systems, pairs: Sequence[Pair] = ()) -> Iterator[str]:
    """For one workload: what was measured, and what follows from it. ``pairs`` have measured Seamark's floor."""
    ours = systems.get("seamark", ())
    floors = [100 * pair.floor / ours[0].step for pair in pairs if ours]
    names, columns = [*map(NAMES.get, systems)], [_measured(rounds, floors) for rounds in systems.values()]
    rows = [[what, *(each[what] for each in columns)] for what in columns[0]]
    yield markdown_table(["measured", *names], [row for row in rows if any(row[1:])])
    mix, systems = _comparable(systems)
    ours, names = systems.get("seamark", ()), [*map(NAMES.get, systems)]
    rivals = [name for name, rounds in systems.items() if rounds[0].is_peer and rounds[0].is_tuned and ours]
    # All rounds have the same floor, so their spread lacks its error.
    floor_error = _error(floors) if floors else 0.0
    rows = []
    for what, lost in _rates(mix).items():
        shares = {name: [100 * lost(costs) for costs in rounds] for name, rounds in systems.items()}
        digits = 3 if min(map(fmean, shares.values())) < 0.5 else 2
        row = [what]
        for name, values in shares.items():
            error = math.hypot(_error(values), floor_error if name == "seamark" else 0.0)
            row.append(_figure(fmean(values), error, digits, "%"))
        if rivals:
            best = min((shares[name] for name in rivals), key=fmean)
            error = math.hypot(_error_of_difference(shares["seamark"], best), floor_error)
            row.append(_figure(fmean(shares["seamark"]) - fmean(best), error, digits, sign="+"))
        rows.append(row)
    difference = ["Seamark minus the better peer"] if rivals else []
    yield markdown_table(["computed: time lost in 30 days", *names, *difference], rows)


def floor_table(pairs: Sequence[Pair]) -> str:
    """The CPU times from which the floor follows."""

    def row(title: str, field: str) -> list[str]:
        ours = [1e6 * getattr(pair.seamark, field) for pair in pairs]
        control = [1e6 * getattr(pair.control, field) for pair in pairs]
        more = [a - b for a, b in zip(ours, control, strict=True)]
        return [title, with_error(ours, 0, "µs"), with_error(control, 0, "µs"), with_error(more, 0, "µs", "+")]

    rows = [
        row("main thread, settled (the floor)", "main"),
        row("main thread, while it settles after a snapshot", "settling"),
        row("other threads, settled", "others"),
    ]
    return markdown_table(["CPU time per step", "Seamark", "control: torchrun", "difference"], rows)
