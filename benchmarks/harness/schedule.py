"""Simulates the intervals that Seamark's own rules choose in a run, which knows only its own failures. It is pure."""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from seamark._storage import host_plan

SIMULATED_FAILURES, MOST_RUNS = 1000, 100
"""Runs are simulated until they have had about so many failures, or are so many."""
SHORTEST_SLICE, SLICE_OF_AGE = 60.0, 0.1
"""The plan is made again after so many seconds, or after this fraction of the run's age if that is longer."""


class Restart(NamedTuple):
    """A kind of failure, as the planner sees it.

    Attributes:
        source: of the state from which the run resumes.
        is_saved: whether the run has saved and stopped, so that it counts as no failure.
        is_new_job: whether the job's age begins again.
    """

    source: str
    is_saved: bool = False
    is_new_job: bool = False


Shares = Sequence[tuple[Restart, float]]
"""Each kind of failure with its share."""


class Schedule(NamedTuple):
    """The means over the time of a run.

    Attributes:
        copies, writes: their number in a second.
        between_copies, between_writes: the seconds of the interval into which a random moment falls.
    """

    copies: float
    writes: float
    between_copies: float
    between_writes: float


def fixed(interval: float) -> Schedule:
    """Returns the schedule of a system that copies and writes every ``interval`` seconds."""
    return Schedule(1 / interval, 1 / interval, interval, interval)


def following(plan: host_plan.HostPlan, step: float) -> Schedule:
    """Returns the schedule under one plan. A checkpoint uses a snapshot that is due near it, or else takes its own."""
    between = max(plan.snapshot_every, step)
    copies = max(1, math.ceil(plan.save_from / between))
    period = max(step, min(copies * between, plan.save_every))
    last = period - (copies - 1) * between
    return Schedule(copies / period, 1 / period, ((copies - 1) * between**2 + last**2) / period, period)


@functools.cache
def learned(costs: host_plan.Costs, between_faults: float, shares: Shares, length: float) -> Schedule:
    """Returns the mean schedule of runs that train for ``length`` seconds, with the default settings."""
    found = plans(costs, between_faults, shares, length)
    weighted = ([weight * value for value in following(plan, costs.step)] for weight, plan in found)
    return Schedule(*map(sum, zip(*weighted, strict=True)))


def plans(
    costs: host_plan.Costs, between_faults: float, shares: Shares, length: float
) -> Iterator[tuple[float, host_plan.HostPlan]]:
    """Yields the plans of such runs, each with its share of their time."""
    chance = random.Random(0)
    runs = min(MOST_RUNS, math.ceil(SIMULATED_FAILURES * between_faults / length))
    for _ in range(runs):
        for seconds, plan in _one_run(costs, between_faults, shares, length, chance):
            yield seconds / runs / length, plan


def _one_run(
    costs: host_plan.Costs, between_faults: float, shares: Shares, length: float, chance: random.Random
) -> Iterator[tuple[float, host_plan.HostPlan]]:
    """Yields the seconds and the plan of each slice of a run whose failures come at random times."""
    kinds, weights = zip(*shares, strict=True)
    failures = host_plan.Failures()
    job_began = 0.0
    next_fault = chance.expovariate(1 / between_faults)
    while (began := failures.seconds) < length:
        ended = min(began + max(SHORTEST_SLICE, SLICE_OF_AGE * began), next_fault, length)
        middle = (began + ended) / 2
        plan = host_plan.plan_for(
            host_plan.FULL,
            costs._replace(age=middle - job_began),
            failures._replace(seconds=middle),
            host_plan.Wishes(),
        )
        yield ended - began, plan
        failures = failures._replace(seconds=ended)
        if ended == next_fault:
            (kind,) = chance.choices(kinds, weights)
            failures = failures._replace(is_stopped=kind.is_saved).after_restart(kind.source)
            job_began = ended if kind.is_new_job else job_began
            next_fault += chance.expovariate(1 / between_faults)
