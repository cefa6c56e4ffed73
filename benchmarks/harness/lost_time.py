"""From the steps of a run to its costs, and from these to the time lost at any rate of faults. All of it is pure.

Times are seconds. A share is relative to the time of the same steps without protection and without faults.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import NamedTuple

from seamark._storage import host_plan

HOUR, DAY = 3600.0, 86400.0
RAREST, DENSEST = 30 * DAY, 600.0
BETWEEN_FAULTS = [RAREST * (DENSEST / RAREST) ** (index / 200) for index in range(201)]
KINDS = ("lost host", "preemption", "hang", "kill")
"""In the order of a run. The first ends the job that has frequent checkpoints."""
KILLS = {"kill": 1.0}
MIX = {"kill": 0.45, "hang": 0.1, "preemption": 0.3, "lost host": 0.15}
"""benchmarks/methods.md says where these shares come from."""
TIMEOUT_AS_RUN, DEFAULT_TIMEOUT, SHORT_TIMEOUT = 10.0, 600.0, 60.0
"""Seconds until a blocked rank is restarted: as measured, by default with Seamark and with NCCL, and if shortened."""
USUAL_INTERVAL = 1800.0
"""The checkpoint interval in seconds of the baseline with a blocking ``torch.save``."""
SNAPSHOT_CPU = 0.01
"""A step that takes so many seconds of CPU time more than the median has a snapshot."""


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
    """

    number: int
    seconds: float
    work: float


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
        faults: by kind. The pause of a hang is without its timeout.
        is_peer: whether it has one interval, which is the best for each rate. Seamark follows its own rule.
        is_tuned: False for a peer that keeps `USUAL_INTERVAL`, and does not save at SIGTERM.
    """

    step: float
    cycles: Sequence[Cycle]
    faults: Mapping[str, Kill]
    is_peer: bool
    timeout: float = 0.0
    is_tuned: bool = True

    @property
    def mean(self) -> Cycle:
        """A cost that noise has made negative counts as none."""
        return Cycle(*(max(0.0, fmean(values)) for values in zip(*self.cycles, strict=True)))

    def intervals(self, between_faults: float, mix: Mapping[str, float] = KILLS) -> tuple[float, float]:
        """The seconds between two copies, and between two writes, in a long run."""
        _, copy, write = self.mean
        if not self.is_tuned:
            return USUAL_INTERVAL, USUAL_INTERVAL
        preemptions, lost_hosts = mix.get("preemption", 0.0), mix.get("lost host", 1e-9)
        # A tuned system saves at SIGTERM, so a preemption repeats nothing.
        between_rollbacks = between_faults / max(1 - preemptions, 1e-9)
        if self.is_peer:
            return (max(self.step, math.sqrt(2 * (copy + write) * between_rollbacks)),) * 2
        # Each of these two faults starts a new job, and the limit depends on a job's age. This is its mean age.
        age = between_faults / (preemptions + lost_hosts) / 2
        seconds = 1e6 * between_faults
        failures = host_plan.Failures(
            seconds, total=round(seconds / between_rollbacks), lost_memories=round(1e6 * lost_hosts)
        )
        plan = host_plan.plan_for(host_plan.FULL, host_plan.Costs(copy, write, age), failures, host_plan.Wishes())
        return max(self.step, min(plan.snapshot_every, plan.save_every)), plan.save_every

    def lost(self, between_faults: float, mix: Mapping[str, float] = KILLS) -> float:
        """The share of the time that a long run loses."""
        (constant, copy, write), (copies, writes) = self.mean, self.intervals(between_faults, mix)
        again = {"kill": copies / 2, "hang": self.timeout + copies / 2, "lost host": writes / 2}
        again["preemption"] = 0.0 if self.is_tuned else writes / 2
        fault = sum(
            share * (max(0.0, self.faults[kind].pause) + max(0.0, self.faults[kind].afterwards) + again[kind])
            for kind, share in mix.items()
        )
        return constant + copy / copies + write / writes + fault / between_faults


def cpu_per_step(by_rank: Sequence[Sequence[Sequence[float]]]) -> tuple[float, float]:
    """The mean CPU seconds of a step without a snapshot: in a rank's main thread, and in its other threads.

    The argument has the CPU clocks of the main thread and of the process after each step.
    """
    steps = [[(b[0] - a[0], b[1] - a[1]) for a, b in itertools.pairwise(clocks)] for clocks in by_rank]
    usual = median(whole for of_rank in steps for _, whole in of_rank)
    # The other threads may still be checking a snapshot in the steps after it.
    calm = [each for of_rank in steps for each in of_rank if each[1] < usual + SNAPSHOT_CPU]
    return fmean(main for main, _ in calm), fmean(whole - main for main, whole in calm)


def costs(
    plan: Plan,
    plain: Sequence[Step],
    run: Sequence[Step],
    *,
    is_peer: bool,
    is_tuned: bool = True,
    in_each_step: float | None = None,
) -> Costs:
    """Compares a run with the one without protection.

    ``in_each_step`` is the seconds that a step without a snapshot loses, if a more precise method has measured them.
    """
    phase = slice(plan.warm_up, plan.warm_up + plan.steady)
    step = fmean(each.seconds for each in plain[phase])
    # The work of a step shows how fast the machine was just then.
    seconds_for_work = step / fmean(each.work for each in plain[phase])
    excess = [each.seconds - each.work * seconds_for_work for each in run]
    cycles = list(_cycles(excess[phase], plan.interval, step))
    usual = fmean(constant * step + (copy + write) / plan.interval for constant, copy, write in cycles)
    faults, numbers = {}, [each.number for each in run]
    for failed, kind in plan.kinds.items():
        # These are first times. After SIGTERM, a system may make further steps before it stops.
        first, end = numbers.index(failed - 1) + 1, numbers.index(failed + plan.after_kill - 1) + 1
        pause = max(excess[first:end])
        afterwards = sum(excess[first:end]) - pause - usual * (end - first)
        faults[kind] = Kill(pause - TIMEOUT_AS_RUN * (kind == "hang"), end - first - plan.after_kill, afterwards)
    # A peer does nothing between its saves, so what these steps show is noise.
    if (known := 0.0 if is_peer else in_each_step) is not None:
        cycles = [cycle._replace(constant=known / step) for cycle in cycles]
    return Costs(step, cycles, faults, is_peer, DEFAULT_TIMEOUT, is_tuned)


def _cycles(excess: Sequence[float], interval: int, step: float) -> Iterator[Cycle]:
    """The longest step of about each interval has the copy. The last third of the steps after it has no write."""
    starts = [max(range(interval), key=excess.__getitem__)]
    while starts[-1] + interval * 5 // 4 < len(excess):
        near = range(starts[-1] + interval // 2 + 1, min(starts[-1] + interval * 3 // 2 + 1, len(excess)))
        starts.append(max(near, key=excess.__getitem__))
    for start, end in itertools.pairwise(starts):
        quiet = fmean(excess[end - max(1, (end - start) // 3) : end])
        yield Cycle(quiet / step, excess[start] - quiet, sum(each - quiet for each in excess[start + 1 : end]))
