"""The tables and the chart of `whole_run.py`, as Markdown and SVG."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean

from harness.intervals import estimate
from harness.lost_time import BETWEEN_FAULTS, DAY, DENSEST, HOUR, KILLS, KINDS, MIX, RAREST, SHORT_TIMEOUT, Costs

NAMES = {"seamark": "Seamark", "dcp": "dcp.async_save", "lm-resiliency": "lm-resiliency", "torch.save": "torch.save"}
TICKS = {"month": RAREST, "week": 7 * DAY, "day": DAY, "6 h": 6 * HOUR, "hour": HOUR, "10 min": DENSEST}
# These colours have enough contrast on white and on black, so the chart needs to know nothing about its page.
INK = "#777f88"
LINES = {
    "seamark": ("#2f81f7", "none"),
    "dcp": ("#d1660f", "8 4"),
    "lm-resiliency": ("#1a9a78", "2 3"),
    "torch.save": (INK, "1 5"),
}
Systems = Mapping[str, Sequence[Costs]]
"""The costs of each system in each of its rounds."""
PANEL, LEFT, WIDTH, TOP, HEIGHT = 450, 70, 350, 60, 250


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


def with_error(values: Sequence[float], digits: int, unit: str = "", sign: str = "") -> str:
    """The mean of the rounds, and half of its 95 % interval if there are several."""
    found = estimate(values)
    error = f" ± {found.high - found.value:.{digits}f}" if len(values) > 1 else ""
    return f"{found.value:{sign}.{digits}f}{error} {unit}".strip()


def _mix_of(systems: Systems) -> Mapping[str, float]:
    return MIX if all(len(rounds[0].faults) == len(KINDS) for rounds in systems.values()) else KILLS


def _measured(rounds: Sequence[Costs]) -> dict[str, str]:
    def of_fault(kind: str) -> str:
        faults = [costs.faults[kind] for costs in rounds]
        pause, afterwards = [each.pause for each in faults], [max(0.0, each.afterwards) for each in faults]
        total = with_error([*map(sum, zip(pause, afterwards, strict=True))], 1, "s")
        return f"{total} ({fmean(pause):.1f} + {fmean(afterwards):.1f})"

    constants = [100 * fmean(cycle.constant for cycle in costs.cycles) for costs in rounds]
    return {
        "a step between two copies": "" if rounds[0].is_peer else with_error(constants, 2, "%"),
        "one copy": with_error([costs.mean.copy for costs in rounds], 2, "s"),
        "lost beside its write": with_error([costs.mean.write for costs in rounds], 2, "s"),
        **{f"a {kind} (pause + afterwards)": of_fault(kind) for kind in reversed(rounds[0].faults)},
    }


def _rates(mix: Mapping[str, float]) -> dict[str, Callable[[Costs], float]]:
    """The computed rows, as functions from a round's costs to the share of the time that is lost."""
    rows = {f"a kill every {tick}": (TICKS[tick], KILLS) for tick in ("month", "day", "hour")}
    rows |= {f"the mix, every {tick}": (between, MIX) for tick, between in TICKS.items() if mix is MIX}
    lost = {name: lambda costs, row=row: costs.lost(*row) for name, row in rows.items()}
    if mix is MIX:
        name = f"the mix, every hour, with a timeout of {SHORT_TIMEOUT:g} s"
        lost[name] = lambda costs: dataclasses.replace(costs, timeout=SHORT_TIMEOUT).lost(HOUR, MIX)
    return lost


def paragraphs(systems: Systems) -> Iterator[str]:
    """For one workload: what was measured, and what follows from it."""
    names, columns = [*map(NAMES.get, systems)], [*map(_measured, systems.values())]
    yield markdown_table(["measured", *names], [[what, *(each[what] for each in columns)] for what in columns[0]])
    ours = systems.get("seamark", ())
    rivals = [name for name, rounds in systems.items() if rounds[0].is_peer and rounds[0].is_tuned and ours]
    rows = []
    for what, lost in _rates(_mix_of(systems)).items():
        shares = {name: [100 * lost(costs) for costs in rounds] for name, rounds in systems.items()}
        rows.append([what, *(with_error(each, 2, "%") for each in shares.values())])
        if rivals:
            # The runs of a round are a pair, which shares the state of the machine.
            best = min((shares[name] for name in rivals), key=fmean)
            rows[-1].append(with_error([a - b for a, b in zip(shares["seamark"], best, strict=False)], 2, sign="+"))
    difference = ["Seamark minus the better peer"] if rivals else []
    yield markdown_table(["computed: time lost", *names, *difference], rows)


def _text(x: float, y: float, words: str, anchor: str = "middle", more: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" {more}>{words}</text>'


def _line(system: str, points: str) -> str:
    colour, dashes = LINES[system]
    return f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5" stroke-dasharray="{dashes}"/>'


def _panel(title: str, systems: Systems) -> Iterator[str]:
    powers, mix = range(-4, 1), _mix_of(systems)

    def x(between: float) -> float:
        return LEFT + WIDTH * math.log(between / RAREST) / math.log(DENSEST / RAREST)

    def y(share: float) -> float:
        return TOP + HEIGHT * math.log10(min(1.0, max(share, 10 ** powers[0]))) / powers[0]

    def curve(rounds: Sequence[Costs]) -> list[str]:
        shares = {between: fmean(costs.lost(between, mix) for costs in rounds) for between in BETWEEN_FAULTS[::5]}
        return [f"{x(between):.1f},{y(share):.1f}" for between, share in shares.items()]

    yield _text(LEFT + WIDTH / 2, TOP - 12, title, more='font-weight="bold"')
    yield _text(LEFT + WIDTH / 2, TOP + HEIGHT + 40, "a failure every" if mix is MIX else "a kill every")
    yield _text(-TOP - HEIGHT / 2, 14, "time lost (computed)", more='transform="rotate(-90)"')
    for power in powers:
        yield f'<path d="M{LEFT} {y(10**power):.0f}h{WIDTH}" stroke="{INK}" opacity="0.3"/>'
        yield _text(LEFT - 6, y(10**power) + 4, f"{100 * 10**power:g} %", "end")
    for tick, between in TICKS.items():
        yield f'<path d="M{x(between):.0f} {TOP}v{HEIGHT}" stroke="{INK}" opacity="0.3"/>'
        yield _text(x(between), TOP + HEIGHT + 20, tick)
    for system, rounds in systems.items():
        yield _line(system, " ".join(curve(rounds)))


def chart(workloads: Mapping[str, Systems]) -> str:
    """A panel for each title, with logarithmic axes."""
    width, height = max(600, PANEL * len(workloads)), TOP + HEIGHT + 50
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="{INK}">']
    parts.append("<title>Time lost against the rate of faults</title>")
    shown = [system for system in NAMES if any(system in systems for systems in workloads.values())]
    for index, system in enumerate(shown):
        left = width / 2 + 148 * (index - len(shown) / 2)
        parts += [_line(system, f"{left},14 {left + 22},14"), _text(left + 28, 18, NAMES[system], "start")]
    for index, (title, systems) in enumerate(workloads.items()):
        parts += [f'<g transform="translate({index * PANEL})">', *_panel(title, systems), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
