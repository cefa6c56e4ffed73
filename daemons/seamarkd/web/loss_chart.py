"""Builds the charts of a job's losses over its steps, with both passes of the steps that were repeated. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seamark._protocol.messages import DIFFERS, ResumeVerdict, StepLoss
from seamarkd.web.step_chart import HEIGHT, WIDTH, Line

FIRST, AGAIN = ("first", "first pass"), ("again", "repeated after a resume")
"""The style and the name of each kind of curve."""
MARGIN = 0.05


class Mark(NamedTuple):
    """A vertical line at the x coordinate ``left``."""

    left: int
    style: str
    name: str
    text: str


class LossChart(NamedTuple):
    """A chart of losses, in a coordinate system of ``WIDTH`` by ``HEIGHT``. ``labels`` are the y axis from its top."""

    lines: list[Line]
    marks: list[Mark]
    first_step: int
    last_step: int
    labels: list[str]


def job_chart(losses: Sequence[StepLoss], verdicts: Sequence[ResumeVerdict]) -> LossChart | None:
    """Builds the chart of a job's losses, which are in the order of their arrival. Returns None if it has under two."""
    curves: list[tuple[tuple[str, str], list[StepLoss]]] = []
    highest, last = -1, None
    for loss in losses:
        kind = FIRST if loss.step > highest else AGAIN
        if last is None or loss.step <= last.step:
            curves.append((kind, []))
        elif kind != curves[-1][0]:
            curves.append((kind, [last]))
        curves[-1][1].append(loss)
        highest, last = max(highest, loss.step), loss
    resumes = [(one.resumed_from, "planned", "resume", f"resumed from step {one.resumed_from}") for one in verdicts]
    return _chart(curves, [*resumes, *_differences(verdicts)]) if len(losses) > 1 else None


def resume_chart(verdict: ResumeVerdict) -> LossChart | None:
    """Builds the chart of the steps that a check has compared. Returns None if it lacks the losses of a pass."""
    if not (verdict.before and verdict.again):
        return None
    return _chart([(FIRST, verdict.before), (AGAIN, verdict.again)], _differences([verdict]))


def _differences(verdicts: Sequence[ResumeVerdict]) -> list[tuple[int, str, str, str]]:
    found = (one for one in verdicts if one.outcome == DIFFERS and one.differs_at >= 0)
    return [(one.differs_at, "fault", "first difference", one.text) for one in found]


def _chart(
    curves: Sequence[tuple[tuple[str, str], Sequence[StepLoss]]], marks: Sequence[tuple[int, str, str, str]]
) -> LossChart:
    """Scales curves, each with its kind, and marks, each with its step in the place of ``left``."""
    points = [point for _, curve in curves for point in curve]
    steps = [*(point.step for point in points), *(step for step, *_ in marks)]
    first, last = min(steps), max(steps)
    low, high = min(point.loss for point in points), max(point.loss for point in points)
    # The halves of two finite numbers can't overflow.
    middle, half = low / 2 + high / 2, (high / 2 - low / 2) or abs(high) / 10 or 1.0
    half /= 1 - 2 * MARGIN

    def left(step: int) -> int:
        return round(WIDTH * (step - first) / (last - first)) if last > first else WIDTH // 2

    def drawn(curve: Sequence[StepLoss]) -> str:
        # A line from a point to itself is drawn as a dot.
        ends = curve if len(curve) > 1 else [*curve, *curve]
        return " ".join(f"{left(one.step)},{HEIGHT / 2 * (1 - (one.loss - middle) / half):.1f}" for one in ends)

    return LossChart(
        lines=[Line(*kind, drawn(curve)) for kind, curve in sorted(curves, key=lambda each: each[0] == AGAIN)],
        marks=[Mark(left(step), *rest) for step, *rest in marks],
        first_step=first,
        last_step=last,
        labels=_labels([middle + half, middle, middle - half]),
    )


def _labels(values: Sequence[float]) -> list[str]:
    """Formats the values with as many digits as it takes to tell them apart, and at least three."""
    digits = next((count for count in range(3, 17) if len({f"{one:.{count}g}" for one in values}) == len(values)), 17)
    return [f"{value:.{digits}g}" for value in values]
