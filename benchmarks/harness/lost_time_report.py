"""The tables and the chart of `whole_run.py`, as Markdown and SVG."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence

from harness.lost_time import BETWEEN_FAULTS, DAY, DENSEST, HOUR, RAREST, Costs, ahead

NAMES = {"seamark": "seamark.track", "dcp": "dcp.async_save", "lm-resiliency": "lm-resiliency"}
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


def rates_ahead(ours: Costs, peer: Costs) -> str:
    """At which rates of faults Seamark loses less."""
    if (found := ahead(ours, peer)) is None:
        return "at no rate shown"
    rarest, densest = found
    if densest != BETWEEN_FAULTS[-1]:
        return f"between a fault every {span(rarest)} and one every {span(densest)}"
    return "at each rate shown" if rarest == RAREST else f"from a fault every {span(rarest)} on"


def markdown_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """To paste into the page of the benchmarks."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([first, "|---" * len(headings) + "|", *others])


def _measured(costs: Costs) -> dict[str, str]:
    noise = f" ± {percent(costs.noise)}" if math.isfinite(costs.noise) else " (too few steps for an interval)"
    return {
        "lost at the start": f"{costs.start:.1f} s",
        "lost without faults, as run": percent(costs.steady) + (noise if costs.periodic else ""),
        "the same by the clock alone": percent(costs.clock),
        "lost between the saves": "" if costs.periodic else percent(costs.constant) + noise,
        "one save": "in the row above" if costs.save is None else f"{costs.save:.2f} s",
        "longest step": f"{costs.longest:.2f} s",
        "each kill: pause": ", ".join(f"{kill.pause:.1f} s" for kill in costs.kills),
        "each kill: steps repeated": ", ".join(str(kill.repeated) for kill in costs.kills),
        "each kill: lost afterwards": ", ".join(f"{kill.afterwards:.1f} s" for kill in costs.kills),
    }


def paragraphs(systems: Mapping[str, Costs]) -> Iterator[str]:
    """For one workload: what was measured, what follows from it, and who is ahead."""
    names, columns = [NAMES[system] for system in systems], [_measured(costs) for costs in systems.values()]
    yield markdown_table(["measured", *names], [[what, *(column[what] for column in columns)] for what in columns[0]])
    rows = [
        [f"a fault every {tick}", *(f"{percent(c.lost(time))} ({span(c.interval(time))})" for c in systems.values())]
        for tick, time in TICKS.items()
    ]
    yield markdown_table(["computed: time lost (interval of saves)", *names], rows)
    if ours := systems.get("seamark"):
        worst = dataclasses.replace(ours, constant=max(0.0, ours.constant) + ours.noise)
        for system, peer in systems.items():
            if peer.periodic:
                yield (
                    f"Seamark loses less than {NAMES[system]} {rates_ahead(ours, peer)}; "
                    f"at the upper end of its noise, {rates_ahead(worst, peer)}."
                )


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

    def curve(costs: Costs, shift: float = 0.0) -> list[str]:
        shifted = dataclasses.replace(costs, constant=max(0.0, costs.constant) + shift)
        return [f"{x(between):.1f},{y(shifted.lost(between)):.1f}" for between in BETWEEN_FAULTS[::5]]

    yield _text(LEFT + WIDTH / 2, TOP - 12, title, more='font-weight="bold"')
    yield _text(LEFT + WIDTH / 2, TOP + HEIGHT + 40, "a fault every")
    yield _text(-TOP - HEIGHT / 2, 14, "time lost (computed)", more='transform="rotate(-90)"')
    for power in powers:
        yield f'<path d="M{LEFT} {y(10**power):.0f}h{WIDTH}" stroke="{INK}" opacity="0.3"/>'
        yield _text(LEFT - 6, y(10**power) + 4, f"{100 * 10**power:g} %", "end")
    for tick, between in TICKS.items():
        yield f'<path d="M{x(between):.0f} {TOP}v{HEIGHT}" stroke="{INK}" opacity="0.3"/>'
        yield _text(x(between), TOP + HEIGHT + 20, tick)
    for system, costs in systems.items():
        # A band that is wider than the figure itself would cover the whole panel.
        if not costs.periodic and costs.noise <= costs.constant:
            band = " ".join(curve(costs, costs.noise) + curve(costs, -costs.noise)[::-1])
            yield f'<polygon points="{band}" fill="{LINES[system][0]}" opacity="0.15"/>'
        yield _line(system, " ".join(curve(costs)))


def chart(workloads: Mapping[str, Mapping[str, Costs]]) -> str:
    """A panel for each title, with logarithmic axes. A band shows Seamark's noise, if that is below its cost."""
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
