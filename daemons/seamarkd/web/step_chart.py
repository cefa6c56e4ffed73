"""Builds the charts of a job's step time and steps at risk, with markers for incidents and moves. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import Literal, NamedTuple

from seamark._protocol.messages import IN_MEMORY, ON_DISK, ON_OTHER_HOST, CurvePoint, Pace
from seamarkd.views.pace import step_time

WIDTH, HEIGHT = 1_000, 100
HIGHEST = 5.0
"""Cap on the step time axis, as a multiple of the median, so that evaluation steps don't flatten the curve."""
HEADROOM = 1.1
RISKS = {
    ON_DISK: ("disk", "all hosts are lost"),
    ON_OTHER_HOST: ("host", "a host is lost"),
    IN_MEMORY: ("memory", "a rank dies"),
}
"""Maps each storage tier to its line style and to the fault after which ranks resume from that tier."""


class Event(NamedTuple):
    """An event to mark on a chart at the Unix time ``at``."""

    at: float
    kind: Literal["fault", "planned", "move"]
    text: str


class Line(NamedTuple):
    """A curve. ``points`` are as in SVG's ``polyline``."""

    style: str
    name: str
    points: str


class Chart(NamedTuple):
    """The data of one chart, in a coordinate system of ``WIDTH`` by ``HEIGHT``."""

    lines: list[Line]
    marks: list[tuple[int, Event]]
    """The events to mark, each with its x coordinate."""
    begins: float
    ends: float
    top: str
    middle: str
    latest: str = ""
    warm: Sequence[tuple[int, int]] = ()
    """The x coordinate and width of each period in which a warm spare was available."""


class _TimeAxis:
    """Maps time to x coordinates, from the first point of the curves to the last point or event."""

    def __init__(self, curves: Iterable[Sequence[CurvePoint]], events: Iterable[Event]) -> None:
        dates = [point.at for curve in curves for point in curve]
        self.begins = min(dates)
        # The steps before the coordinator's start are not known, so the faults of that time are left out too.
        shown = [event for event in events if event.at >= self.begins]
        self.ends = max(*dates, self.begins + 1, *(event.at for event in shown))
        self.marks = [(self.left(event.at), event) for event in shown]

    def left(self, at: float) -> int:
        return round(WIDTH * (at - self.begins) / (self.ends - self.begins))

    def points(self, curve: Sequence[CurvePoint], height: Callable[[float], float]) -> str:
        """Formats a curve as SVG ``polyline`` points. ``height`` maps a value to a fraction of the chart's height."""
        return " ".join(f"{self.left(one.at)},{HEIGHT * (1 - min(height(one.value), 1)):.1f}" for one in curve)


def step_chart(pace: Pace, events: Iterable[Event]) -> Chart | None:
    """Builds the chart of step time and snapshot time. Returns None if there are fewer than two points."""
    if len(pace.steps) < 2:
        return None
    axis, times = _TimeAxis([pace.steps, pace.snapshot], events), [step.value for step in pace.steps]
    top = HEADROOM * min(max(times), HIGHEST * median(times)) or 1.0
    curves = (("step", "a step", pace.steps), ("memory", "its snapshot", pace.snapshot))
    lines = [Line(style, name, axis.points(curve, lambda value: value / top)) for style, name, curve in curves if curve]
    return Chart(lines, axis.marks, axis.begins, axis.ends, step_time(top), step_time(top / 2), step_time(times[-1]))


def risk_chart(pace: Pace, events: Iterable[Event]) -> Chart | None:
    """Builds the chart of how many steps each kind of fault would lose. Returns None without enough points.

    The scale is logarithmic, because the saved checkpoint is often a thousand steps behind the in-memory snapshot.
    """
    curves = {place: curve for place in RISKS if len(curve := pace.at_risk.get(place, ())) > 1}
    if not curves:
        return None
    axis, most = _TimeAxis(curves.values(), events), max(point.value for curve in curves.values() for point in curve)
    middle = max(1, math.ceil(math.sqrt(most + 1) - 1))
    top = (middle + 1) ** 2 - 1
    lines = [
        Line(*RISKS[place], axis.points(curve, lambda value: math.log1p(value) / math.log1p(top)))
        for place, curve in curves.items()
    ]
    spans = zip(pace.warm_spare, pace.warm_spare[1:], strict=False)
    warm = [(axis.left(one.at), axis.left(then.at) - axis.left(one.at)) for one, then in spans if one.value >= 0.5]
    return Chart(lines, axis.marks, axis.begins, axis.ends, f"{top:,}", f"{middle:,}", warm=warm)
