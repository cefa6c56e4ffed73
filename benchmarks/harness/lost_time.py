"""From the steps of a run to its costs, and from these to the time lost at any rate of faults. All of it is pure.

Times are seconds. A share is relative to the time of the same steps without protection and without faults.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from harness import schedule
from seamark._engine.pacing import CREDIT
from seamark._storage import host_plan
from seamark._worker.hangs import stall_timeouts

HOUR, DAY = 3600.0, 86400.0
RAREST, DENSEST = 30 * DAY, 600.0
LONG_RUN = 30 * DAY
"""The training time of a run, unless a row gives another."""
KINDS = ("lost host", "preemption", "hang", "deadlock", "kill")
"""In the order of a run. The first ends the job that has frequent checkpoints."""
KILLS = {"kill": 1.0}
MIX = {"kill": 0.45, "hang": 0.05, "deadlock": 0.05, "preemption": 0.3, "lost host": 0.15}
"""benchmarks/methods.md says where these shares come from."""
STALLS = ("hang", "deadlock")
"""The kinds that only a timeout ends."""
RESTARTS = dict.fromkeys(("kill", *STALLS), schedule.Restart("memory")) | {
    "preemption": schedule.Restart("disk", is_saved=True, is_new_job=True),
    "lost host": schedule.Restart("disk", is_new_job=True),
}
TIMEOUT_AS_RUN, NCCL_TIMEOUT, SHORT_TIMEOUT = 5.0, 600.0, 60.0
"""Seconds until a blocked rank is restarted: as measured, by torch's default for NCCL, and if shortened."""
EQUAL_TIMEOUTS, SHORT_TIMEOUTS = dict.fromkeys(STALLS, NCCL_TIMEOUT), dict.fromkeys(STALLS, SHORT_TIMEOUT)
USUAL_INTERVAL = 1800.0
"""The checkpoint interval in seconds of the baseline with a blocking ``torch.save``."""


@dataclass(frozen=True)
class Plan:
    """The phases of a run, in steps. `steady` and `after_kill` are multiples of the `interval` of saves.

    A run has the last `faults` of the `KINDS`, one after the other.
    """

    interval: int
    warm_up: int
    steady: int
    after_kill: int
    faults: int

    @property
    def steps(self) -> int:
        """Of the whole run."""
        return self.warm_up + self.steady + self.faults * self.after_kill

    @property
    def kills(self) -> list[int]:
        """The steps with a fault."""
        return list(range(self.warm_up + self.steady, self.steps, self.after_kill))

    @property
    def kinds(self) -> dict[int, str]:
        """The kind of each fault, by its step."""
        return dict(zip(self.kills, KINDS[len(KINDS) - self.faults :], strict=True))

    def times(self, factor: int) -> Plan:
        """With longer phases, and as many faults."""
        phases = (self.interval, self.warm_up, self.steady, self.after_kill)
        return Plan(*(steps * factor for steps in phases), faults=self.faults)


class Step(NamedTuple):
    """A step that all ranks have finished.

    Attributes:
        number: from 0; a repeated step has its number again.
        seconds: since the end of the step before, or since the launch.
        work: the seconds that forward and backward pass have computed, or slept.
        has_snapshot: whether the script has seen Seamark take one before it.
    """

    number: int
    seconds: float
    work: float
    has_snapshot: bool = False


class Kill(NamedTuple):
    """The pause, the finished steps that were done again, and what the next steps lost beyond the usual."""

    pause: float
    repeated: int
    afterwards: float


class Cycle(NamedTuple):
    """What was lost from one save to the next: a share of each step, the copy's stall, and the rest."""

    constant: float
    copy: float
    write: float


@dataclass(frozen=True)
class Costs:
    """What one run of a system has measured.

    Attributes:
        step: without protection.
        faults: by kind. The pause of a hang or a deadlock is without its timeout.
        is_peer: whether it has one interval, which is the best for each rate. Seamark has to learn the rate.
        is_tuned: False for a peer that keeps `USUAL_INTERVAL`, and does not save at SIGTERM.
        after_copy: the seconds that the steps after each copy lose until the run has settled again.
    """

    step: float
    cycles: Sequence[Cycle]
    faults: Mapping[str, Kill]
    is_peer: bool
    is_tuned: bool = True
    after_copy: float = 0.0

    @property
    def mean(self) -> Cycle:
        """A cost that noise has made negative counts as none."""
        return Cycle(*(max(0.0, fmean(values)) for values in zip(*self.cycles, strict=True)))

    @property
    def default_timeouts(self) -> Mapping[str, float]:
        """The seconds until a hang and a deadlock end, if the user sets nothing."""
        if self.is_peer:
            return EQUAL_TIMEOUTS
        pauses = stall_timeouts.Pauses()
        pauses.add_step(self.step)
        timeouts = stall_timeouts.stall_timeouts(stall_timeouts.StallSettings(), pauses, 0.0, uses_gpu=False)
        return {"hang": timeouts.idle, "deadlock": timeouts.deadlock}

    def schedule(
        self, between_faults: float, mix: Mapping[str, float] = KILLS, length: float = LONG_RUN
    ) -> schedule.Schedule:
        """How often a run that trains for ``length`` seconds copies and writes."""
        _, copy, write = self.mean
        if not self.is_tuned:
            return schedule.fixed(USUAL_INTERVAL)
        if self.is_peer:
            # A tuned system saves at SIGTERM, so a preemption repeats nothing.
            between_rollbacks = between_faults / max(1 - mix.get("preemption", 0.0), 1e-9)
            return schedule.fixed(max(self.step, math.sqrt(2 * (copy + write) * between_rollbacks)))
        known = host_plan.Costs(snapshot=copy, write=write, step=self.step)
        shares = tuple((RESTARTS[kind], share) for kind, share in mix.items())
        return schedule.learned(known, between_faults, shares, length)

    def lost(
        self,
        between_faults: float,
        mix: Mapping[str, float] = KILLS,
        length: float = LONG_RUN,
        timeouts: Mapping[str, float] = EQUAL_TIMEOUTS,
    ) -> float:
        """The share of the time that a run loses, on average, if it trains for ``length`` seconds."""
        constant, copy, write = self.mean
        saves = self.schedule(between_faults, mix, length)
        again = {kind: timeouts.get(kind, 0.0) + saves.between_copies / 2 for kind in ("kill", *STALLS)}
        again["lost host"] = saves.between_writes / 2
        again["preemption"] = 0.0 if self.is_tuned else saves.between_writes / 2
        fault = sum(
            share * (max(0.0, self.faults[kind].pause) + max(0.0, self.faults[kind].afterwards) + again[kind])
            for kind, share in mix.items()
        )
        first_steps = 0.0 if self.is_peer else CREDIT / length
        protection = constant + first_steps + (copy + self.after_copy) * saves.copies + write * saves.writes
        return protection + fault / between_faults


def costs(
    plan: Plan,
    plain: Sequence[Step],
    run: Sequence[Step],
    *,
    is_peer: bool,
    is_tuned: bool = True,
    in_each_step: float | None = None,
    after_copy: float = 0.0,
) -> Costs:
    """Compares a run with the one without protection.

    ``in_each_step`` is the seconds that a step without a snapshot loses, if a more precise method has measured them.
    ``after_copy`` is as in `Costs`.
    """
    phase = slice(plan.warm_up, plan.warm_up + plan.steady)
    step = fmean(each.seconds for each in plain[phase])
    # The work of a step shows how fast the machine was just then.
    seconds_for_work = step / fmean(each.work for each in plain[phase])
    excess = [each.seconds - each.work * seconds_for_work for each in run]
    starts = [index for index, each in enumerate(run[phase]) if each.has_snapshot]
    cycles = list(_cycles(excess[phase], starts or _longest_steps(excess[phase], plan.interval), step))
    if not cycles:
        raise ValueError("the steady phase has fewer than two saves: use --longer")
    interval = (starts[-1] - starts[0]) / len(cycles) if starts else plan.interval
    usual = fmean(constant * step + (copy + write) / interval for constant, copy, write in cycles)
    faults, numbers = {}, [each.number for each in run]
    for failed, kind in plan.kinds.items():
        # These are first times. After SIGTERM, a system may make further steps before it stops.
        first, end = numbers.index(failed - 1) + 1, numbers.index(failed + plan.after_kill - 1) + 1
        pause = max(excess[first:end])
        afterwards = sum(excess[first:end]) - pause - usual * (end - first)
        faults[kind] = Kill(pause - TIMEOUT_AS_RUN * (kind in STALLS), end - first - plan.after_kill, afterwards)
    # A peer does nothing between its saves, so what these steps show is noise.
    if (known := 0.0 if is_peer else in_each_step) is not None:
        cycles = [cycle._replace(constant=known / step) for cycle in cycles]
    return Costs(step, cycles, faults, is_peer, is_tuned, 0.0 if is_peer else after_copy)


def _longest_steps(excess: Sequence[float], interval: int) -> list[int]:
    """Returns the index of the longest step in about each interval, which has the copy."""
    starts = [max(range(interval), key=excess.__getitem__)]
    while starts[-1] + interval * 5 // 4 < len(excess):
        near = range(starts[-1] + interval // 2 + 1, min(starts[-1] + interval * 3 // 2 + 1, len(excess)))
        starts.append(max(near, key=excess.__getitem__))
    return starts


def _cycles(excess: Sequence[float], starts: Sequence[int], step: float) -> Iterator[Cycle]:
    """Each of the ``starts`` has a copy. The last third of the steps after it has no write."""
    for start, end in itertools.pairwise(starts):
        quiet = fmean(excess[end - max(1, (end - start) // 3) : end]) if end > start + 1 else 0.0
        yield Cycle(quiet / step, excess[start] - quiet, sum(each - quiet for each in excess[start + 1 : end]))
