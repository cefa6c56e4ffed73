"""Lines up the steps of two runs, and finds the first object that differs. Pure rules."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from seamark.verifying.records import Kill, Step, Trace, ValueDigest, Values

FEWEST_STEPS = 10
"""Three kills need them, with a step between each two."""
LEAST_MARGIN, MOST_MARGIN = 5.0, 100.0
"""A run with kills may differ so many times as much as two runs without."""


class Pair(NamedTuple):
    """One object in two runs.

    Attributes:
        step: of the second run; None for the contents of a file.
        is_restored: this is the state with which the rank went on after a kill.
    """

    name: str
    expected: ValueDigest | None
    found: ValueDigest | None
    rank: int = 0
    step: Step | None = None
    is_restored: bool = False

    @property
    def distance(self) -> float:
        return distance(self.expected, self.found)

    @property
    def gap(self) -> float:
        """The absolute difference. Near zero, the distance of a number says little about its noise."""
        if self.expected and self.found and len(self.expected.sums) == len(self.found.sums):
            return math.dist(self.expected.sums, self.found.sums)
        return math.inf


class Tolerance(NamedTuple):
    """How far an object may be from that of the first run.

    Attributes:
        gaps: by name, for the tensors that vary without kills.
        of_tensors: a distance for all tensors, since one may be equal in two runs by chance.
        unchecked: objects that vary so much that they may be anything, such as a time.
    """

    gaps: Mapping[str, float] = {}
    of_tensors: float = 0.0
    unchecked: Collection[str] = ()

    def allows(self, pair: Pair) -> bool:
        if not pair.distance or pair.name in self.unchecked:
            return True
        is_near = pair.distance <= self.of_tensors or pair.gap <= self.gaps.get(pair.name, -1.0)
        return is_near and pair.expected is not None and pair.expected.is_tensor


def plan_kills(steps: int, ranks: int) -> list[Kill]:
    """Kills in the second half of so many steps, when the script has had time to save.

    A kill before the backward pass finds what a repeated step does twice. One at the update finds what is left out.
    """
    first = steps * 55 // 100
    second = max(first + 2, steps * 68 // 100)
    third = max(second + 2, steps * 80 // 100)
    kills = [Kill((0,), first, "backward"), Kill((ranks - 1,), second, "update")]
    return kills if ranks == 1 else [*kills, Kill(tuple(range(ranks)), third, "update")]


def distance(value: ValueDigest | None, other: ValueDigest | None) -> float:
    """0 for equal bits, else the difference in relation to the size: 1 or more if they have nothing in common."""
    if value is None or other is None:
        return float(value is not other)
    if value.exact == other.exact:
        return 0.0
    size = max(math.hypot(*value.sums), math.hypot(*other.sums))
    if len(value.sums) != len(other.sums) or not size:
        return 1.0
    return max(math.dist(value.sums, other.sums) / size, 1e-12)


def locate(state: Values, reference: Sequence[Step], expected: int) -> int:
    """The number of the step that begins with this state, or with the nearest one.

    The parameters decide. Trainings of a sweep may begin with the same ones: then the other objects do.
    """

    def remoteness(step: Step) -> tuple[float, float, int]:
        apart = [(value.kind == "parameter", distance(step.before.get(name), value)) for name, value in state.items()]
        return sum(far for first, far in apart if first), sum(far for _, far in apart), abs(step.number - expected)

    return min(reference, key=remoteness).number if reference else expected


def pairs(reference: Trace, run: Trace) -> Iterator[Pair]:
    """All objects that both runs should have in common, rank by rank in the order of time, and then the files."""
    for rank, steps in run.ranks.items():
        known = {step.number: step for step in reference.ranks.get(rank, ())}
        kills = 0
        for step in steps:
            is_first, kills = step.kills != kills, step.kills
            if (twin := known.get(step.number)) is None:
                continue
            for name in twin.before | step.before:
                yield Pair(name, twin.before.get(name), step.before.get(name), rank, step, is_first)
            earlier = {} if is_first or not step.number else known[step.number - 1].after
            for name, value in (step.after | twin.after).items():
                # A model that is neither trained nor tracked may be a copy that the script fills before each use. So it
                # counts only when it has just changed, as an average of the weights does in each step.
                if value.kind != "other model" or (name in step.after and earlier.get(name, value) != value):
                    yield Pair(name, twin.after.get(name), step.after.get(name), rank, step)
    if reference.stop and run.stop:
        for path, expected in reference.stop.files.items():
            found = run.stop.files.get(path)
            for key in () if found is None else expected | found:
                yield Pair(f"file {path}{key and f' ({key})'}", expected.get(key), (found or {}).get(key))


def differences(reference: Trace, run: Trace, tolerance: Tolerance) -> list[Pair]:
    """For each object that is further from the reference than the tolerance allows, its first time. Earliest first."""

    def time(pair: Pair) -> tuple[float, ...]:
        return (pair.step.kills, pair.step.number, not pair.is_restored) if pair.step else (math.inf,)

    first: dict[str, Pair] = {}
    for pair in sorted((pair for pair in pairs(reference, run) if not tolerance.allows(pair)), key=time):
        first.setdefault(pair.name, pair)
    return list(first.values())


def tolerance_of(reference: Trace, second: Trace) -> Tolerance:
    """The tolerance for a script whose two runs without kills are these."""
    varying: dict[str, list[Pair]] = {}
    for pair in pairs(reference, second):
        if pair.distance:
            varying.setdefault(pair.name, []).append(pair)
    parameters = [some for some in varying.values() if some[0].expected and some[0].expected.kind == "parameter"]
    noise = median([max(pair.distance for pair in some) for some in parameters] or [0.0])
    # One more run tells little about the noise. So the margin is wide, as far as it stays well below a step.
    margin = min(max(typical_step(reference) / 10 / noise, LEAST_MARGIN), MOST_MARGIN) if noise else LEAST_MARGIN
    gaps, unchecked = {}, []
    for name, some in varying.items():
        gap = margin * max(pair.gap for pair in some)
        if any(pair.expected and pair.expected.is_tensor and gap < math.hypot(*pair.expected.sums) for pair in some):
            gaps[name] = gap
        else:
            unchecked.append(name)
    return Tolerance(gaps, margin * noise, unchecked)


def typical_step(reference: Trace) -> float:
    """How far one step moves a parameter. A wider tolerance would hide a lost step."""
    moves = (
        distance(step.before.get(name), value)
        for steps in reference.ranks.values()
        for step in steps
        for name, value in step.after.items()
        if value.kind == "parameter"
    )
    return median(filter(None, moves))


def resumed_at(run: Trace, kills: int) -> int | None:
    """The earliest step with which a rank went on after so many kills; None if none made another step."""
    return min((step.number for steps in run.ranks.values() for step in steps if step.kills == kills), default=None)


def lengths(run: Trace) -> dict[int, int]:
    """By rank, the steps of its training. Repeated ones count once."""
    return {rank: steps[-1].number + 1 for rank, steps in run.ranks.items() if steps}
