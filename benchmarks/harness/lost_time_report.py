"""The tables and the chart of `whole_run.py`, as Markdown and SVG."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence

from harness.lost_time import BETWEEN_FAULTS, DAY, DENSEST, HOUR, KILLS, KINDS, MIX, RAREST, SHORT_TIMEOUT, Costs

NAMES = {"seamark": "Seamark", "dcp": "dcp.async_save", "lm-resiliency": "lm-resiliency"}
TICKS = {"month": RAREST, "week": 7 * DAY, "day": DAY, "6 h": 6 * HOUR, "hour": HOUR, "10 min": DENSEST}
# These colours have enough contrast on white and on black, so the chart needs to know nothing about its page.
INK = "#777f88"
LINES = {"seamark": ("#2f81f7", "none"), "dcp": ("#d1660f", "8 4"), "lm-resiliency": ("#1a9a78", "2 3")}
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


def _measured(costs: Costs) -> dict[str, str]:
    return {
        "a step between two copies": "" if costs.is_peer else percent(costs.mean.constant),
        "one copy": f"{costs.mean.copy:.2f} s",
        "lost beside its write": f"{costs.mean.write:.2f} s",
        **{
            f"a {kind}: pause + lost afterwards": f"{fault.pause:.1f} + {max(0.0, fault.afterwards):.1f} s"
            for kind, fault in costs.faults.items()
        },
    }


def _computed(costs: Costs) -> dict[str, str]:
    def lost(between: float, mix: Mapping[str, float], costs: Costs = costs) -> str:
        noise = costs.noise(between, mix)
        return percent(costs.lost(between, mix)) + f" ± {100 * noise:.2f}" * math.isfinite(noise)

    rows = {f"a kill every {tick}": lost(between, KILLS) for tick, between in TICKS.items()}
    if len(costs.faults) == len(KINDS):
        rows |= {f"a {kind} every 6 h": lost(6 * HOUR, {kind: 1.0}) for kind in KINDS[1:]}
        rows |= {f"the mix, every {tick}": lost(TICKS[tick], MIX) for tick in ("day", "6 h", "hour")}
        alike = dataclasses.replace(costs, timeout=SHORT_TIMEOUT)
        rows[f"the same, with a timeout of {SHORT_TIMEOUT:g} s for all"] = lost(HOUR, MIX, alike)
    return rows


def paragraphs(systems: Mapping[str, Costs]) -> Iterator[str]:
    """For one workload: what was measured, and what follows from it."""
    for title, column_of in (("measured", _measured), ("computed: time lost", _computed)):
        columns = list(map(column_of, systems.values()))
        rows = [[what, *(column[what] for column in columns)] for what in columns[0]]
        yield markdown_table([title, *map(NAMES.get, systems)], rows)


def _text(x: float, y: float, words: str, anchor: str = "middle", more: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" {more}>{words}</text>'


def _line(system: str, points: str) -> str:
    colour, dashes = LINES[system]
    return f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5" stroke-dasharray="{dashes}"/>'


def _panel(title: str, systems: Mapping[str, Costs]) -> Iterator[str]:
    powers = range(-4, 1)

    def x(between: float) -> float:
        return LEFT + WIDTH * math.log(between / RAREST) / math.log(DENSEST / RAREST)

    def y(share: float) -> float:
        return TOP + HEIGHT * math.log10(min(1.0, max(share, 10 ** powers[0]))) / powers[0]

    def curve(costs: Costs) -> list[str]:
        return [f"{x(between):.1f},{y(costs.lost(between)):.1f}" for between in BETWEEN_FAULTS[::5]]

    yield _text(LEFT + WIDTH / 2, TOP - 12, title, more='font-weight="bold"')
    yield _text(LEFT + WIDTH / 2, TOP + HEIGHT + 40, "a kill every")
    yield _text(-TOP - HEIGHT / 2, 14, "time lost (computed)", more='transform="rotate(-90)"')
    for power in powers:
        yield f'<path d="M{LEFT} {y(10**power):.0f}h{WIDTH}" stroke="{INK}" opacity="0.3"/>'
        yield _text(LEFT - 6, y(10**power) + 4, f"{100 * 10**power:g} %", "end")
    for tick, between in TICKS.items():
        yield f'<path d="M{x(between):.0f} {TOP}v{HEIGHT}" stroke="{INK}" opacity="0.3"/>'
        yield _text(x(between), TOP + HEIGHT + 20, tick)
    for system, costs in systems.items():
        yield _line(system, " ".join(curve(costs)))


def chart(workloads: Mapping[str, Mapping[str, Costs]]) -> str:
    """A panel for each title, with logarithmic axes."""
    width, height = PANEL * max(1, len(workloads)), TOP + HEIGHT + 50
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
