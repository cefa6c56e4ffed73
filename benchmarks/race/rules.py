"""When the faults of a race come, and what they have cost. These rules are pure, and all times are seconds."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

KILL, LOST, NOTICE, ALL = FAULTS = ("kill", "lost", "notice", "all")
"""A rank is killed, a host is lost, a host is preempted, and both hosts are. A race has them in this order."""
MEMORY, OTHER_HOST, STORAGE = "memory", "other host", "disk"
"""The sources of a resume, by the names that Seamark's planner has for them."""
BETWEEN_FAULTS = 7200.0
"""The mean time between failures for which the peer's interval is the best."""
SETTLING = 10
"""The steps after a restart whose delays count as part of its pause."""
WHOLE = 0.9
"""The fraction of a host's state from which on so many bytes count as a transfer of it."""
IDLE_SHARE, IDLE_SECONDS = 0.1, 1.5
"""A transfer has ended when its way has carried less than this share of its rate for so long."""
LONGEST_GAP = 5.0
"""The seconds after which less than a whole state, such as Seamark's probe of the storage, is forgotten."""


class Conditions(NamedTuple):
    """The job and its cluster. `whole_run.py --help` explains each field."""

    megabytes: int = 144
    write: float = 40.0
    link: float = 10.0
    step: float = 1.0
    stall: float = 0.5
    setup: float = 30.0
    machine: float = 15.0
    notice: float = 30.0

    @property
    def size(self) -> int:
        """The bytes of a host's state."""
        return self.megabytes << 20


def best_interval(stall: float, write: float, between_faults: float = BETWEEN_FAULTS) -> float:
    """Returns the peer's time from one save to the next: Young/Daly's, unless a write takes longer."""
    return max(math.sqrt(2 * stall * between_faults), write)


def phases(rounds: int, seed: int) -> list[dict[str, float]]:
    """Returns for each round the fraction of the save cycle at which each fault comes.

    Over the rounds, each fault has the middle of each of as many equal parts of the cycle.
    """
    middles = [(part + 0.5) / rounds for part in range(rounds)]
    random.Random(seed).shuffle(middles)
    # The rotation gives all rounds about the same length.
    return [{kind: middles[(number + shift) % rounds] for shift, kind in enumerate(FAULTS)} for number in range(rounds)]


class Span(NamedTuple):
    """The time of a save or a transfer."""

    began: float
    ended: float


def due(saves: Sequence[Span], phase: float, interval: float | None = None) -> float:
    """Returns the time of a fault at ``phase`` of the cycle after the last of the ``saves``, or infinity if unknown.

    The cycle is the mean time between them, unless the system has a fixed ``interval``.
    """
    if interval is not None and saves:
        cycle = max(interval, saves[-1].ended - saves[-1].began)
    elif len(saves) > 1:
        cycle = (saves[-1].ended - saves[0].ended) / (len(saves) - 1)
    else:
        return math.inf
    return saves[-1].ended + phase * cycle


class Transfers:
    """Finds the transfers of a whole state in the readings of a byte counter.

    Args:
        size: the bytes of the state.
        seconds: how long they take at the full rate.
        finished: the list to which each transfer is added.
        now, count: the first reading.
    """

    def __init__(self, size: int, seconds: float, finished: list[Span], now: float, count: int) -> None:
        self._finished = finished
        self._size = size
        self._least_rate = IDLE_SHARE * size / seconds
        self._read_at = now
        self._count = count
        self._moved = 0
        self._busy = Span(now, now)

    def add(self, now: float, count: int) -> None:
        """Takes the next reading."""
        if count - self._count >= self._least_rate * (now - self._read_at):
            self._busy = Span(self._busy.began if self._moved else self._read_at, now)
            self._moved += count - self._count
        elif now - self._busy.ended >= IDLE_SECONDS and self._moved >= WHOLE * self._size:
            self._finished.append(self._busy)
            self._moved = 0
        elif now - self._busy.ended >= LONGEST_GAP:
            self._moved = 0
        self._read_at = now
        self._count = count


def source_of(size: int, downloaded: Sequence[int], received: int) -> str:
    """Returns where a resume got its state, from the bytes that each host downloaded and that the victim received."""
    survivor, victim = (count >= WHOLE * size for count in downloaded)
    if received >= WHOLE * size and not survivor:
        return OTHER_HOST
    return STORAGE if survivor or victim else MEMORY


class RaceStep(NamedTuple):
    """A step that rank 0 has finished.

    Attributes:
        start: how often the rank has been restarted.
        number: from 0; a repeated step has its number again.
        ended: since the race began.
        has_stall: whether the state was copied since the step before.
    """

    start: int
    number: int
    ended: float
    has_stall: bool


class Outcome(NamedTuple):
    """What a fault has cost.

    Attributes:
        pause: the time without training, from the last step before the restart to the `SETTLING` steps after it.
        repeated: the finished steps that were done again.
        source: of the state from which the run resumed.
        is_saved: whether that state was newer than the fault, so that it was saved during a notice.
    """

    pause: float
    repeated: int
    source: str
    is_saved: bool


def _by_start(steps: Sequence[RaceStep]) -> list[list[RaceStep]]:
    return [list(group) for _, group in itertools.groupby(steps, key=lambda step: step.start)]


def usual_step(steps: Sequence[RaceStep]) -> float:
    """Returns the mean time of a step without a stall."""
    pairs = (pair for start in _by_start(steps) for pair in itertools.pairwise(start))
    return fmean(now.ended - last.ended for last, now in pairs if not now.has_stall)


class Stall(NamedTuple):
    """The seconds that a copy of the state has added to its step, and the steps since the copy before."""

    seconds: float
    distance: int


def stalls(steps: Sequence[RaceStep]) -> list[Stall]:
    """Returns the stalls after the first steps of each start, in which both systems still make their buffers."""
    usual = usual_step(steps)
    found = []
    for start in _by_start(steps):
        stalled = [index for index, step in enumerate(start) if step.has_stall]
        for before, index in itertools.pairwise([0, *stalled]):
            if index >= SETTLING:
                found.append(Stall(start[index].ended - start[index - 1].ended - usual, index - before))
    return found


def outcomes(steps: Sequence[RaceStep], faults: Sequence[Mapping[str, object]]) -> dict[str, Outcome]:
    """Returns the outcome of each fault by its kind. A fault has its ``kind``, its time ``at`` and its ``source``.

    Raises:
        ValueError: a restart had no fault, or began the training anew.
    """
    starts = _by_start(steps)
    if len(starts) != len(faults) + 1:
        raise ValueError(f"{len(starts) - 1} restarts for {len(faults)} faults")
    usual = usual_step(steps)
    found = {}
    for fault, (before, after) in zip(faults, itertools.pairwise(starts), strict=True):
        if after[0].number == 0:
            raise ValueError(f"the training began anew after the fault {fault['kind']}")
        settling = after[:SETTLING]
        pause = settling[-1].ended - before[-1].ended - len(settling) * usual
        repeated = before[-1].number + 1 - after[0].number
        at_fault = max(step.number for step in before if step.ended <= fault["at"])
        is_saved = fault["kind"] in (NOTICE, ALL) and after[0].number > at_fault
        found[fault["kind"]] = Outcome(pause, repeated, fault["source"], is_saved)
    return found
