"""Pure functions that align the steps of two runs and find the first object that differs."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from seamark._verifying.records import Kill, Step, Trace, ValueDigest, Values

FEWEST_STEPS = 10
"""The minimum number of steps to verify: enough for three kills, with a step between consecutive kills."""
LEAST_MARGIN, MOST_MARGIN = 5.0, 100.0
"""The bounds on the factor by which a run with kills may deviate more than two uninterrupted runs do."""


class Pair(NamedTuple):
    """The digests of the same object in the reference run and in the compared run.

    Attributes:
        step: the step in the compared run, or None for the contents of a file.
        is_restored: whether this is the state from which the rank resumed after a kill.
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
        """The absolute difference between the digests. Near zero, the relative distance is a poor measure of noise."""
        if self.expected and self.found and len(self.expected.sums) == len(self.found.sums):
            return math.dist(self.expected.sums, self.found.sums)
        return math.inf


class Tolerance(NamedTuple):
    """How much an object may differ from its value in the reference run.

    Attributes:
        gaps: the allowed absolute difference, by name, for tensors that vary even without kills.
        of_tensors: the allowed relative distance for all tensors, since a noisy tensor may match in two runs by chance.
        unchecked: the names of objects that vary too much to compare, such as timings.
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
    """Plans the kills for a run of ``steps`` steps, in its second half so that the script has had time to save.

    A kill before the backward pass reveals work that a repeated step does twice. A kill at the update reveals work that
    is skipped.
    """
    first = steps * 55 // 100
    second = max(first + 2, steps * 68 // 100)
    third = max(second + 2, steps * 80 // 100)
    kills = [Kill((0,), first, "backward"), Kill((ranks - 1,), second, "update")]
    return kills if ranks == 1 else [*kills, Kill(tuple(range(ranks)), third, "update")]


def distance(value: ValueDigest | None, other: ValueDigest | None) -> float:
    """Returns the relative difference of two digests: 0 if bitwise identical, and 1 or more if unrelated."""
    if value is None or other is None:
        return float(value is not other)
    if value.exact == other.exact:
        return 0.0
    size = max(math.hypot(*value.sums), math.hypot(*other.sums))
    if len(value.sums) != len(other.sums) or not size:
        return 1.0
    return max(math.dist(value.sums, other.sums) / size, 1e-12)


def locate(state: Values, reference: Sequence[Step], expected: int) -> int:
    """Returns the number of the reference step whose initial state is closest to ``state``.

    Parameters are compared first. The other objects break ties, because the runs of a sweep may start from the same
    parameters.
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
    """Returns the first out-of-tolerance `Pair` of each object, earliest first."""

    def time(pair: Pair) -> tuple[float, ...]:
        return (pair.step.kills, pair.step.number, not pair.is_restored) if pair.step else (math.inf,)

    first: dict[str, Pair] = {}
    for pair in sorted((pair for pair in pairs(reference, run) if not tolerance.allows(pair)), key=time):
        first.setdefault(pair.name, pair)
    return list(first.values())


def tolerance_of(reference: Trace, second: Trace) -> Tolerance:
    """Derives the tolerance from the differences between two uninterrupted runs of a script."""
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
    """Returns the median relative change of a parameter in one step. A wider tolerance would hide a lost step."""
    moves = (
        distance(step.before.get(name), value)
        for steps in reference.ranks.values()
        for step in steps
        for name, value in step.after.items()
        if value.kind == "parameter"
    )
    return median(filter(None, moves))


def resumed_at(run: Trace, kills: int) -> int | None:
    """Returns the earliest step at which a rank resumed after ``kills`` kills, or None if none ran another step."""
    return min((step.number for steps in run.ranks.values() for step in steps if step.kills == kills), default=None)


def lengths(run: Trace) -> dict[int, int]:
    """Returns the number of training steps of each rank. Repeated steps count once."""
    return {rank: steps[-1].number + 1 for rank, steps in run.ranks.items() if steps}
