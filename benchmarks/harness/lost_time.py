"""From the steps of a run to its costs, and from these to the time lost at any rate of faults. All of it is pure.

Times are seconds. A share is relative to the time of the same steps without protection and without faults.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from harness.intervals import estimate

DEFAULT_SAVE_EVERY = 300.0
HOUR, DAY = 3600.0, 86400.0
RAREST, DENSEST = 30 * DAY, 600.0
BETWEEN_FAULTS = [RAREST * (DENSEST / RAREST) ** (index / 200) for index in range(201)]


@dataclass(frozen=True)
class Plan:
    """The phases of a run, in steps. `steady` and `after_kill` are multiples of the peers' `interval` of saves."""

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
        """The steps in which a rank dies."""
        return list(range(self.warm_up + self.steady, self.steps, self.after_kill))

    def times(self, factor: int) -> Plan:
        """With longer phases, and as many kills."""
        phases = (self.interval, self.warm_up, self.steady, self.after_kill)
        return Plan(*(steps * factor for steps in phases), faults=self.faults)


class Step(NamedTuple):
    """A step that all ranks have finished.

    Attributes:
        number: from 0; a repeated step has its number again.
        seconds: since the end of the step before, or since the launch.
        work: the seconds that forward and backward pass have computed, or slept.
        writing: whether the directory of the checkpoints has changed meanwhile.
    """

    number: int
    seconds: float
    work: float
    writing: bool = False


class Kill(NamedTuple):
    """The pause, the finished steps that were done again, and what the next steps lost beyond the usual."""

    pause: float
    repeated: int
    afterwards: float


@dataclass(frozen=True)
class Costs:
    """What a run has measured.

    Attributes:
        step: without protection.
        start: lost once, from the launch to the end of the warm-up.
        clock: the share that the steady phase lost by the clock alone, with the machine's drift in it.
        steady: the same without the drift.
        constant: the share that does not depend on the interval of the saves.
        noise: half of the 95 % interval of `steady` for a peer, and of `constant` for Seamark.
        save: the cost of one; None if it could not be told from the rest, and is in `constant`.
        longest: step of the steady phase.
        kills: what each has cost.
        periodic: whether a fault goes back to the last save, as with the peers.
    """

    step: float
    start: float
    clock: float
    steady: float
    constant: float
    noise: float
    save: float | None
    longest: float
    kills: Sequence[Kill]
    periodic: bool

    def interval(self, between_faults: float) -> float:
        """Between two saves: Seamark's default, or the whole number of steps that is best by Young's formula."""
        if not self.periodic:
            return DEFAULT_SAVE_EVERY
        below = max(1, int(math.sqrt(2 * max(0.0, self.save or 0.0) * between_faults) / self.step))
        return min(below * self.step, (below + 1) * self.step, key=lambda each: self.lost(between_faults, each))

    def lost(self, between_faults: float, interval: float | None = None) -> float:
        """The share lost in a long run. A cost that noise has made negative counts as none."""
        interval = interval or self.interval(between_faults)
        pause, repeated, afterwards = map(fmean, zip(*self.kills, strict=True))
        again = (interval - self.step) / 2 if self.periodic else repeated * self.step
        fault = max(0.0, pause) + again + max(0.0, afterwards)
        return max(0.0, self.constant) + max(0.0, self.save or 0.0) / interval + fault / between_faults


def costs(plan: Plan, plain: Sequence[Step], run: Sequence[Step], *, periodic: bool) -> Costs:
    """Compares a run with the one without protection."""
    phase = slice(plan.warm_up, plan.warm_up + plan.steady)
    step = fmean(each.seconds for each in plain[phase])
    seconds_for_work = step / fmean(each.work for each in plain[phase])

    def share(steps: Sequence[Step]) -> float:
        return sum(each.seconds for each in steps) / sum(each.work for each in steps) / seconds_for_work - 1

    def noise(steps: Sequence[Step]) -> float:
        found = estimate([share(steps[at : at + plan.interval]) for at in range(0, len(steps), plan.interval)])
        return found.high - found.value

    steady = share(run[phase])
    quiet, saves = (run[phase], []) if periodic else split_at_saves(run[phase])
    usual = share(quiet)
    save = fmean((share(steps) - usual) * len(steps) * step for steps in saves) if saves else None
    kills, numbers = [], [each.number for each in run]
    own_step = fmean(each.work for each in run[phase]) * seconds_for_work
    for killed in plan.kills:
        # Both are first times: the end of the last step before the kill, and of the first new one.
        last, new = numbers.index(killed - 1), numbers.index(killed)
        pause = sum(each.seconds - own_step for each in run[last + 1 : new + 1])
        later = run[new + 1 : new + plan.after_kill]
        afterwards = (share(later) * len(later) - usual * plan.after_kill) * step
        kills.append(Kill(pause, new - last - 1, afterwards))
    start = sum(run[at].seconds - plain[at].seconds - usual * step for at in range(plan.warm_up))
    return Costs(
        step=step,
        start=start,
        clock=fmean(each.seconds for each in run[phase]) / step - 1,
        steady=steady,
        constant=0.0 if periodic else usual,
        noise=math.hypot(noise(quiet), noise(plain[phase])),
        save=steady * plan.interval * step if periodic else save,
        longest=max(each.seconds for each in run[phase]),
        kills=kills,
        periodic=periodic,
    )


def split_at_saves(steps: Sequence[Step]) -> tuple[Sequence[Step], list[list[Step]]]:
    """The steps beside no save, and those of each whole save. Without a whole save, all steps count as the former.

    A save also has the step before its first write and the step after its last, for the work that no file shows.
    """
    near = {each.number + offset for each in steps if each.writing for offset in (-1, 0, 1)}
    groups = [list(group) for _, group in itertools.groupby(steps, lambda each: each.number in near)]
    saves = [group for group in groups[1:-1] if group[0].number in near]
    return [each for each in steps if not saves or each.number not in near], saves


def ahead(ours: Costs, peer: Costs) -> tuple[float, float] | None:
    """The longest and the shortest time between faults at which `ours` loses less.

    There is no gap between them, because its loss is linear in the rate, and that of a peer is concave.
    """
    found = [between for between in BETWEEN_FAULTS if ours.lost(between) < peer.lost(between)]
    return (found[0], found[-1]) if found else None
