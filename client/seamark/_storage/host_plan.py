"""The pure rule for a host's plan: how many snapshots it holds, and when they and the checkpoints are due.

`room_for` fits the snapshots into the hosts' memory, and `plan_for` adds the intervals for the measured costs. The
ranks ask again whenever an input changes.

The intervals follow the Young/Daly formula ``sqrt(2 * cost * MTBF)``, each with the MTBF of the failures it protects
against, and count from the end of a save. The optimum is flat: misjudging the cost by a factor of two loses 6 % more
time. A copy to another host blocks nothing, so only the load of the network limits it (`rest_after_copy`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from seamark._base.job_settings import MAX_INTERVAL, MAX_OVERHEAD, SAVE_EVERY, SNAPSHOT_MEGABYTES, Overhead
from seamark._base.shortening import size_in_words

FULL = 2
"""The staging buffers that always hold a complete snapshot: one keeps it while the next is copied into the other."""
MOST_SLOTS = 5
"""The staging buffers with which no snapshot ever waits: one for each kind of kept snapshot, plus one for the next."""

LONGEST_AT_FIRST, SHARE_OF_AGE = 300.0, 1 / 48
"""The maximum interval in seconds of a young job, and the fraction of an older job's training time that replaces it."""
FIRST_MTBF, FIRST_MTBF_OF_MEMORY = 600.0, 45_000.0
"""The MTBF in seconds assumed for a new run: for any failure, and for failures that lose all snapshots."""
MOST_BLOCKED, MAIN_SHARE, SIDE_SHARE, EXTRA_SHARE = 0.05, 0.04, 0.01, 0.02
"""Limits on the fraction of time for which a run without failures is blocked.

They apply to all of it, to the saves from which it would resume, to the other kind of saves, and to the snapshots that
come ahead of their interval.
"""
LEAST_BETWEEN_SAVES, MOST_BUSY = 60.0, 0.2
"""The seconds between two checkpoints, and the fraction of time for which shared storage or the network is in use."""
PRICE_OF_STORAGE = 0.01
"""The fraction of a background write's time that counts as lost when the storage's rest is weighed against failures."""
BRIEF_COPY = 0.1
"""A copy of up to this many seconds needs no rest, so a small state goes to another host after every snapshot."""
NOTED_SHARE = 0.01
"""The blocked fraction of the time above which the user is told."""


class Need(NamedTuple):
    """One rank's memory requirements for snapshots, which it shares with the other ranks.

    Attributes:
        host: the name of the rank's host.
        allowed: the bytes that snapshots may take there.
        stored: the bytes of one snapshot of this rank.
        mirrored: the bytes of that snapshot that are replicated to another host, because no rank there has them.
        original: the bytes of its state that no lower rank has too.
        slots: the staging buffers that it has a use for.
        cause: why the host has given memory back to the script; empty if it has not.
    """

    host: str
    allowed: int
    stored: int
    mirrored: int = 0
    original: int = 0
    slots: int = FULL
    cause: str = ""


class Room(NamedTuple):
    """The snapshots that fit into the memory of all hosts.

    Attributes:
        slots: the number of staging buffers per rank. With 0, checkpoints block.
        mirrors: whether copies go to other hosts.
        taken: the bytes that snapshots take, by host.
        headroom: the factor by which the state may grow before it no longer fits.
        state: the bytes of the whole state, in which each replicated tensor counts once.
        warning: which protection is lost for lack of memory, and the cure; empty if none is.
    """

    slots: int
    mirrors: bool
    taken: Mapping[str, int]
    headroom: float
    state: int
    warning: str


def room_for(needs: Sequence[Need], receivers: Sequence[int]) -> Room:
    """Returns the best protection that fits on all hosts.

    Both arguments are indexed by rank. ``receivers`` is empty if there are no other hosts.
    """
    tightest = {need.host: need for need in sorted(needs, key=lambda need: -need.allowed)}
    stored, received = Counter[str](), Counter[str]()
    for need in needs:
        stored[need.host] += need.stored
    for need, receiver in zip(needs, receivers, strict=False):
        received[needs[receiver].host] += need.mirrored

    def taken(slots: int, mirrors: bool) -> dict[str, int]:
        return {host: slots * stored[host] + FULL * mirrors * received[host] for host in tightest}

    def headroom(slots: int, mirrors: bool) -> tuple[float, str]:
        sizes = taken(slots, mirrors).items()
        return min((tightest[host].allowed / size if size else math.inf, host) for host, size in sizes)

    wanted, has_others = min(need.slots for need in needs), bool(receivers)
    enough = min(wanted, FULL)
    complete = [(slots, has_others) for slots in range(wanted, enough - 1, -1)]
    choices = [*complete, (enough, False), (1, has_others), (1, False), (0, False)]
    slots, mirrors = choice = next(each for each in choices if headroom(*each)[0] >= 1)
    warning = ""
    if choice not in complete:
        _, host = headroom(enough, has_others)
        losses = _losses(slots, enough, lacks_mirrors=has_others and not mirrors)
        warning = _warning(tightest[host], taken(enough, has_others)[host], losses)
    return Room(slots, mirrors, taken(*choice), headroom(*choice)[0], sum(need.original for need in needs), warning)


def _losses(slots: int, enough: int, *, lacks_mirrors: bool) -> str:
    if not slots:
        return "none are taken, so checkpoints block training, and any failure goes back to the last one"
    failures = ["a failure during a snapshot"] * (slots < enough) + ["the loss of a host"] * lacks_mirrors
    return f"after {' or '.join(failures)}, the run resumes from its last checkpoint"


def _warning(need: Need, needed: int, losses: str) -> str:
    megabytes = math.ceil(needed / 2**20)
    if need.cause:
        return (
            f"snapshots need {megabytes} MB on the host {need.host}, but have given memory back, because {need.cause}: "
            f"{losses}. This lasts until the run gets more memory, or a new value of {SNAPSHOT_MEGABYTES}"
        )
    return (
        f"the host {need.host} has too little room for snapshots, which need {megabytes} MB and may take "
        f"{need.allowed >> 20} MB: {losses}. They may take half of the free memory, or as much as "
        f"{SNAPSHOT_MEGABYTES} says"
    )


class Failures(NamedTuple):
    """A run's failure history across all its jobs. These fields are stored in checkpoints.

    Attributes:
        seconds: the total training time.
        total: the number of failures.
        unused: keeps the places of the later fields in stored states.
        lost_memories: failures that required a periodic checkpoint.
        is_stopped: whether the run saved and stopped cleanly, so that its next start does not count as a failure.
    """

    seconds: float = 0.0
    total: int = 0
    unused: int = 0
    lost_memories: int = 0
    is_stopped: bool = False

    def after_restart(self, source: str) -> Failures:
        """Returns the history updated for a restart that restored from ``source``, a ``Call.state_source``."""
        if self.is_stopped:
            return self._replace(is_stopped=False)
        return self._replace(total=self.total + 1, lost_memories=self.lost_memories + (source == "disk"))


class Costs(NamedTuple):
    """What a run has measured, in seconds. A cost that is not known yet is 0.

    Attributes:
        snapshot: for how long a snapshot blocks training. Without room for one, that is the check for NaN alone.
        write: how long a checkpoint takes, until the last rank has written it.
        age: how long this job has trained.
        step: how long a step takes, below which no interval can be.
    """

    snapshot: float = 0.0
    write: float = 0.0
    age: float = 0.0
    step: float = 0.0


class Wishes(NamedTuple):
    """The user's settings. ``save_every`` is None if automatic, and infinite if no checkpoints are timed."""

    overhead: Overhead = "auto"
    save_every: float | None = None
    max_interval: float = MAX_INTERVAL.default

    def longest(self, age: float) -> float:
        """Returns the maximum interval of a job that has trained for ``age`` seconds.

        A run may fail much more often than it has so far. A preempted run continues in a new job, which is young again.
        """
        return min(self.max_interval, max(LONGEST_AT_FIRST, SHARE_OF_AGE * age))


class HostPlan(NamedTuple):
    """The intervals in seconds, and what they cost.

    Attributes:
        snapshot_every, save_every: from the end of a snapshot or checkpoint to the start of the next.
        save_from: from when on a snapshot that comes anyway becomes the checkpoint, which spares another one.
        blocked: the fraction of time for which both block training.
        extra_share: the fraction that is left for snapshots ahead of their interval.
        repeated: the training time that the loss of a rank repeats, on average.
    """

    snapshot_every: float
    save_every: float
    save_from: float
    blocked: float
    extra_share: float
    repeated: float


def plan_for(slots: int, costs: Costs, failures: Failures, wishes: Wishes, *, outlives: bool = True) -> HostPlan:
    """Returns the plan for ranks that have ``slots`` staging buffers, in memory that ``outlives`` them or not."""
    longest, resumes_from_memory = wishes.longest(costs.age), outlives and slots > 0
    mtbf = (FIRST_MTBF + failures.seconds) / (1 + failures.total)

    def least(cost: float, share: float, mtbf: float) -> float:
        calm = cost * (1 - share) / share
        # Once a run has failed, frequent saves may lose less time than they cost.
        return min(calm, _young_daly(cost, mtbf)) if failures.total else calm

    if isinstance(wishes.overhead, str):
        # A little before a checkpoint is due, so that one snapshot serves both.
        best = min(_young_daly(costs.snapshot, mtbf), 0.95 * longest)
        snapshot_every = max(best, least(costs.snapshot, MAIN_SHARE if slots else SIDE_SHARE, mtbf))
    else:
        snapshot_every = costs.snapshot / wishes.overhead if wishes.overhead else 0.0

    save_cost = costs.snapshot if slots else costs.write
    if wishes.save_every is None:
        if resumes_from_memory:
            mtbf = (FIRST_MTBF_OF_MEMORY + failures.seconds) / (1 + failures.lost_memories)
        earliest = max(
            least(save_cost, SIDE_SHARE if slots else MAIN_SHARE, mtbf),
            min(LEAST_BETWEEN_SAVES, wishes.max_interval),
            _rest_of_storage(costs, mtbf if failures.lost_memories else None),
        )
        # A short job must not be blocked by a write that may take longer than all its training.
        best = min(_young_daly(save_cost, mtbf), longest) if save_cost else longest
        save_every, save_from = max(best, earliest), max(0.8 * best, earliest)
    else:
        save_every = save_from = wishes.save_every

    snapshot_share = _share(costs.snapshot, max(snapshot_every, costs.step)) if outlives else 0.0
    blocked = snapshot_share + _share(save_cost, max(save_every, costs.step))
    # A checkpoint that is written in the background counts only when it is complete.
    repeated = save_every / 2 + (1.5 * costs.write if slots else 0.0)
    if resumes_from_memory:
        repeated = snapshot_every / 2 + (snapshot_share * repeated if slots < FULL and snapshot_share else 0.0)
    is_bounded = not failures.total and wishes.overhead == "auto" and wishes.save_every in (None, math.inf)
    extra_share = min(EXTRA_SHARE, max(0.0, MOST_BLOCKED - blocked)) if is_bounded else EXTRA_SHARE
    return HostPlan(snapshot_every, save_every, save_from, blocked, extra_share, repeated)


def rest_after_copy(seconds: float, late: float = 0.0, every: float | None = None) -> float:
    """Returns the time from the end of a copy to another host, which took ``seconds``, until the next one may begin.

    Args:
        late: how long the copy has waited for a snapshot after the last rest. The network was idle meanwhile, so this
            counts towards the next rest. Otherwise each period would be rounded up to whole snapshot intervals.
        every: the user's interval, if set.
    """
    if every is not None:
        return max(0.0, every - seconds)
    rest = _rest_after(seconds) if seconds > BRIEF_COPY else 0.0
    return rest - min(late, rest / 2)


def warning_of_time(room: Room, costs: Costs, wishes: Wishes, plan: HostPlan) -> str:
    """Returns the line for a plan that blocks training for much of the time, or an empty string.

    A young run has short intervals, so its snapshots count only after its first minutes.
    """
    if plan.blocked <= NOTED_SHARE:
        return ""
    share, state = f"{100 * plan.blocked:.1f} % of the time", size_in_words(room.state)
    if not room.slots:
        if _share(costs.write, plan.save_every) <= NOTED_SHARE / 2:
            return ""
        return (
            f"checkpoints block training for {share}: one of {state} takes {costs.write:,.1f} s, and comes every "
            f"{max(plan.save_every, costs.step):,.1f} s. With memory for snapshots ({SNAPSHOT_MEGABYTES}), they are "
            f"written in the background. Or use faster storage, or set {SAVE_EVERY}"
        )
    if wishes.overhead != "auto" or costs.age < LONGEST_AT_FIRST:
        return ""
    return (
        f"snapshots block training for {share}: one of {state} takes {costs.snapshot:,.2f} s, and comes every "
        f"{max(plan.snapshot_every, costs.step):,.1f} s. They get rarer while nothing fails. To set their share, "
        f"use {MAX_OVERHEAD}"
    )


def _rest_of_storage(costs: Costs, mtbf: float | None) -> float:
    """Returns the least time between two writes. ``mtbf`` is given once the run has had to go back to a checkpoint."""
    calm = _rest_after(costs.write)
    if mtbf is None:
        return calm
    cost = costs.snapshot + PRICE_OF_STORAGE * costs.write
    return min(calm, max(costs.write, _young_daly(cost, mtbf)))


def _rest_after(busy: float) -> float:
    return busy * (1 - MOST_BUSY) / MOST_BUSY


def _young_daly(cost: float, mtbf: float) -> float:
    return math.sqrt(2 * cost * mtbf)


def _share(cost: float, interval: float) -> float:
    return cost / (cost + interval) if cost else 0.0
