"""The time that a run of 30 days loses, computed from what the races have measured. It is pure.

A race is a young run, whose saves are more frequent than those of an old one. So the pauses are the measured ones, but
the intervals, and with them the repeated steps, are those that each system would have at the given rate of failures.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from harness import schedule
from harness.lost_time import LONG_RUN, SHORT_TIMEOUT
from race.rules import ALL, KILL, LOST, MEMORY, NOTICE, OTHER_HOST, STORAGE, Outcome, best_interval
from seamark._storage import host_plan

HANG = "hang"
"""It costs a kill and a timeout, which is the same for both systems."""
MIXES = {
    "an owned cluster": {KILL: 0.25, HANG: 0.1, LOST: 0.65},
    "spot machines": {NOTICE: 0.64, ALL: 0.36},
}
FLOOR = 0.0002
"""The seconds that Seamark adds to each step, as `local_disk.py` has measured."""
SIMULATED_COPIES = 20


class Measured(NamedTuple):
    """The means of one system's races on one storage.

    Attributes:
        step: the seconds of a step without a stall.
        stall: the seconds that a copy of the state adds to it.
        steps_per_stall: the steps from one stall to the next, in the races.
        write, copy: the seconds of a checkpoint, and of a copy to the other host; 0 if there was none.
        faults: the outcomes by kind.
    """

    step: float
    stall: float
    steps_per_stall: float
    write: float
    copy: float
    faults: Mapping[str, Sequence[Outcome]]


def _cost(outcome: Outcome, step: float, ages: Mapping[str, float]) -> float:
    """Returns the seconds that such a fault costs when the state in each source has these mean ``ages``."""
    return outcome.pause + (outcome.repeated * step if outcome.is_saved else ages[outcome.source])


def _mean_cost(system: Measured, kind: str, ages: Mapping[str, float]) -> float:
    if kind == HANG:
        return SHORT_TIMEOUT + _mean_cost(system, KILL, ages)
    return fmean(_cost(outcome, system.step, ages) for outcome in system.faults[kind])


def lost_by_peer(peer: Measured, mix: Mapping[str, float], between_faults: float) -> float:
    """Returns the share of the time that the peer loses at its best interval."""
    saves_at_notice = fmean(outcome.is_saved for outcome in peer.faults[NOTICE])
    rolled_back = 1 - saves_at_notice * (mix.get(NOTICE, 0.0) + mix.get(ALL, 0.0))
    interval = best_interval(peer.stall, peer.write, between_faults / max(rolled_back, 1e-9))
    ages = dict.fromkeys((MEMORY, OTHER_HOST, STORAGE), peer.write + interval / 2)
    costs = {kind: _mean_cost(peer, kind, ages) for kind in (KILL, HANG, LOST, NOTICE)}
    # If its save can't end within the notice, the peer does better to give the machine up at once.
    costs[NOTICE] = min(costs[NOTICE], costs[LOST])
    costs[ALL] = costs[NOTICE]
    return peer.stall / interval + sum(share * costs[kind] for kind, share in mix.items()) / between_faults


def _copy_starts(copy: float, between_snapshots: float) -> Iterator[float]:
    """Yields when the copies to another host begin. Each takes the first snapshot after the link's rest."""
    began = 0.0
    late = 0.0
    while True:
        yield began
        rested = began + copy + host_plan.rest_after_copy(copy, late)
        began = max(began + between_snapshots, math.ceil(rested / between_snapshots) * between_snapshots)
        late = began - rested


@functools.cache
def age_on_other_host(copy: float, between_snapshots: float) -> float:
    """Returns the mean age of the newest complete copy on another host."""
    starts = itertools.islice(_copy_starts(copy, between_snapshots), SIMULATED_COPIES + 1)
    intervals = [later - earlier for earlier, later in itertools.pairwise(starts)]
    # A fault is the more likely to fall into an interval, the longer that is.
    return copy + fmean(intervals, weights=intervals) / 2


def _restarts(ours: Measured, mix: Mapping[str, float]) -> schedule.Shares:
    shares = []
    for kind, share in mix.items():
        outcomes = ours.faults[KILL if kind == HANG else kind]
        for outcome in outcomes:
            restart = schedule.Restart(outcome.source, outcome.is_saved, is_new_job=kind == ALL)
            shares.append((restart, share / len(outcomes)))
    return shares


def lost_by_seamark(ours: Measured, mix: Mapping[str, float], between_faults: float) -> float:
    """Returns the share of the time that Seamark loses, with its own planner and the default settings."""
    costs = host_plan.Costs(snapshot=ours.stall, write=ours.write, step=ours.step)
    stalls = 0.0
    ages = dict.fromkeys((MEMORY, OTHER_HOST, STORAGE), 0.0)
    for weight, plan in schedule.plans(costs, between_faults, _restarts(ours, mix), LONG_RUN):
        # The interval of checkpoints counts from the end of a write.
        from_start = plan._replace(save_every=plan.save_every + ours.write, save_from=plan.save_from + ours.write)
        saves = schedule.following(from_start, ours.step)
        stalls += weight * saves.copies
        ages[MEMORY] += weight * saves.between_copies / 2
        # Whole seconds let most plans share a result.
        ages[OTHER_HOST] += weight * age_on_other_host(ours.copy, max(1, round(saves.between_copies)))
        ages[STORAGE] += weight * (ours.write + saves.between_writes / 2)
    fault = sum(share * _mean_cost(ours, kind, ages) for kind, share in mix.items())
    return FLOOR / ours.step + stalls * ours.stall + fault / between_faults
