"""Whether a job has become slower, which rank the others wait for, and whether its host may be the cause.

Pure. Each rank reports how long its steps take, and how much of that it computes (``compute_time.py``). The rank
that computes longest is compared with its peers and with its own past. Only the past can point to a host: a rank that
has always computed longer usually has a larger stage or larger batches.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import median, quantiles

from msgspec.structs import replace

from seamark._protocol.messages import CurvePoint, Move, Slot, Slowness, StepTime

RECENT = 10
"""Number of latest measured steps that represent a rank's current speed."""
PAST, LEAST_PAST = 60, 5
PAST_INTERVAL = 10.0
"""Minimum seconds between samples added to a full baseline, so that it reaches back at least ten minutes."""
LONGER, STILL_LONGER = 1.25, 1.15
"""Slowdown factors above which a slowdown is first reported, and above which it stays reported."""
WORTH_TELLING = 0.1
"""Minimum fraction of a step that the other ranks must wait before a straggler is reported."""
LARGE = 1.4
LASTING = 300.0
"""Seconds for which a rank must have slowed down ``LARGE`` times more than its peers before its host is suspected."""
NEW_PACE_AFTER = 3_600.0
"""Seconds after which a slowdown of all ranks, as with longer sequences, becomes the new baseline."""
PEERS = 32
"""The number of ranks sampled to represent the other ranks of a large job."""
POINTS = 240
MOVES = 50


def is_longer(recent: Sequence[float], reference: Sequence[float], *, was: bool = False) -> bool:
    """Whether the recent times are clearly longer than the reference. ``was``: the last answer was yes.

    All but one of them must be above the reference's upper quartile. However much the batches vary, chance does that
    once in 30,000 tries.
    """
    if len(recent) < RECENT or len(reference) < LEAST_PAST:
        return False
    if was:
        return median(recent) > STILL_LONGER * median(reference)
    return median(recent) > LONGER * median(reference) and sorted(recent)[1] > quantiles(reference)[2]


class Series:
    """The recent samples of one duration, and earlier samples as a baseline."""

    def __init__(self) -> None:
        self.recent: deque[float] = deque(maxlen=RECENT)
        self.past: deque[float] = deque(maxlen=PAST)
        self.now = 0.0
        """The median of the recent values."""

    def add(self, value: float, *, remembers: bool) -> None:
        if remembers and len(self.recent) == RECENT:
            self.past.append(self.recent[0])
        self.recent.append(value)
        self.now = median(self.recent)

    @property
    def growth(self) -> float:
        """The ratio of the recent median to the baseline median; 1 if there is no baseline yet."""
        usual = median(self.past) if len(self.past) >= LEAST_PAST else 0.0
        return self.now / usual if usual else 1.0


class RankPace:
    """The step and compute times of one rank. Its baseline is kept when it moves to another node."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.step, self.compute = Series(), Series()
        self.dates: deque[float] = deque(maxlen=RECENT)
        self._remembered_at = -math.inf

    def add(self, now: float, measured: StepTime, *, is_usual: bool) -> None:
        remembers = is_usual and (len(self.step.past) < PAST or now - self._remembered_at >= PAST_INTERVAL)
        self._remembered_at = now if remembers else self._remembered_at
        self.step.add(measured.step, remembers=remembers)
        self.compute.add(measured.compute, remembers=remembers)
        self.dates.append(now)

    def move(self, slot: Slot) -> None:
        self.slot = slot
        for latest in (self.step.recent, self.compute.recent, self.dates):
            latest.clear()

    def slower_since(self) -> float:
        limit = STILL_LONGER * median(self.step.past)
        return next(at for at, seconds in zip(self.dates, self.step.recent, strict=True) if seconds > limit)


class Curve:
    """A time series over a job's whole lifetime. Adjacent points are merged to keep at most ``POINTS`` of them."""

    def __init__(self) -> None:
        self._width = 1.0
        self._sums: list[tuple[float, float, int]] = []
        """The date of each point's first value, the sum of its values, and their number."""

    def add(self, now: float, value: float) -> None:
        self._join(now, value, 1)
        while len(self._sums) > POINTS:
            self._width *= 2
            before, self._sums = self._sums, []
            for point in before:
                self._join(*point)

    def _join(self, at: float, value: float, count: int) -> None:
        if self._sums and at // self._width == self._sums[-1][0] // self._width:
            at, earlier_value, earlier_count = self._sums.pop()
            value, count = value + earlier_value, count + earlier_count
        self._sums.append((at, value, count))

    @property
    def points(self) -> list[CurvePoint]:
        return [CurvePoint(at, value / count) for at, value, count in self._sums]


class JobPace:
    """Tracks the step times of a job's ranks and detects slowdowns and stragglers. Timestamps are Unix times.

    Attributes:
        slowness, judged_at: the result and time of the last `judge`.
        has_news: steps were added since.
    """

    def __init__(self) -> None:
        self.slots: Sequence[Slot] = ()
        self.ranks: dict[str, RankPace] = {}
        self.curve = Curve()
        self.moves: deque[Move] = deque(maxlen=MOVES)
        self.slowness: Slowness | None = None
        self.judged_at = -math.inf
        self.has_news = False
        self._large_on = ""
        self._large_since = 0.0

    def place(self, now: float, slots: Sequence[Slot]) -> None:
        """Records where the ranks run.

        Baselines are dropped if the set of ranks changes, because the work per rank does.
        """
        if nodes := {slot.node for slot in self.slots}:
            self.moves += [Move(now, node) for node in dict.fromkeys(slot.node for slot in slots) if node not in nodes]
        self.slots = slots
        if {slot.member for slot in slots} != self.ranks.keys():
            self.ranks, self.slowness = {slot.member: RankPace(slot) for slot in slots}, None
        for slot in slots:
            if self.ranks[slot.member].slot.node != slot.node:
                self.ranks[slot.member].move(slot)

    def add(self, now: float, member: str, times: Iterable[StepTime]) -> None:
        """Adds a rank's measured step times."""
        if member not in self.ranks:
            return
        found, self.has_news = self.slowness, True
        is_usual = found is None or (found.since < 0 and not found.usually_computes)
        for measured in times:
            self.ranks[member].add(now, measured, is_usual=is_usual)
            self.curve.add(now, measured.step)

    def judge(self, now: float, lasting: float = LASTING) -> Slowness | None:
        """Compares the ranks. A host is suspect after ``lasting`` seconds."""
        self.judged_at, self.has_news = now, False
        # A spare has no times at all. A rank that has just moved has too few, and it may be the one that matters.
        ranks = [rank for rank in self.ranks.values() if rank.compute.now]
        found = self._compare(ranks) if ranks and all(len(rank.dates) == RECENT for rank in ranks) else None
        if found is not None and not found.usually_computes and 0 <= found.since < now - NEW_PACE_AFTER:
            self.ranks, found = {slot.member: RankPace(slot) for slot in self.slots}, None
        large_on = found.node if found is not None and found.host_is_suspect else ""
        if large_on != self._large_on:
            self._large_on, self._large_since = large_on, now
        if found is not None and now - self._large_since < lasting:
            found = replace(found, host_is_suspect=False)
        self.slowness = found
        return found

    def suspect_again_later(self, now: float) -> None:
        """Restarts the timer for suspecting a host, after the previous suspicion was acted on."""
        self._large_since = now

    def _compare(self, ranks: list[RankPace]) -> Slowness | None:
        """Compares the slowest rank with its peers and its own baseline; None if nothing is slow.

        In the result, ``host_is_suspect`` only means that the slowdown is large. ``judge`` checks how long it has
        lasted.
        """
        before = self.slowness or Slowness(0.0)
        slowest = max(ranks, key=lambda rank: rank.compute.now)
        step, compute, slot = slowest.step, slowest.compute, slowest.slot
        found = Slowness(step.now)
        if is_longer(step.recent, step.past, was=before.since >= 0):
            since = before.since if before.since >= 0 else slowest.slower_since()
            found = Slowness(step.now, since, median(step.past))
        # All ranks of a slow host are slow, so the peers are on other hosts if there are any.
        elsewhere = [rank for rank in ranks if rank.slot.node != slot.node]
        peers = elsewhere or [rank for rank in ranks if rank is not slowest]
        peers = peers[:: len(peers) // PEERS + 1]
        theirs = [seconds for peer in peers for seconds in peer.compute.recent]
        if theirs and compute.now - median(theirs) >= WORTH_TELLING * step.now:
            was_named = before.node == slot.node
            growth = compute.growth / max(1.0, median(peer.compute.growth for peer in peers))
            had_grown = was_named and before.usually_computes > 0
            has_grown = is_longer(compute.recent, compute.past, was=had_grown) and growth > STILL_LONGER
            if has_grown or is_longer(compute.recent, theirs, was=was_named):
                is_large = has_grown and growth >= LARGE and found.since >= 0
                return replace(
                    found,
                    rank=slot.rank,
                    node=slot.node,
                    computes=compute.now,
                    others_compute=median(theirs),
                    usually_computes=median(compute.past) if has_grown else 0.0,
                    host_is_suspect=is_large and bool(elsewhere),
                )
        return found if found.since >= 0 else None
