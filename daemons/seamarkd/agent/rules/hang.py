"""Hang detection rules. They do no I/O: their inputs are the worker's progress page and the current time.

One rank without progress proves nothing, because it may wait for a rank on another node. So by default the agent only
describes what a stalled rank does (`HangWatch.stall`), and ``seamarkd.common.waits`` decides from the reports of all
ranks. The verdicts of this module concern one rank: it has exceeded a timeout of its own, such as that of a section, it
is stopped, or it stays in an iteration that the other ranks have left.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from seamark._base import job_settings
from seamark._protocol.messages import COMPUTES, ELSEWHERE, IN_COLLECTIVE, IN_DEBUGGER, STOPPED, JobSpec, Stall
from seamark._runtime_config import RuntimeConfig
from seamark._worker.activity.progress import Activity, InHand, OpenSection, Phase, ProgressPage, Timeouts
from seamarkd.common import waits

STOPPED_TIMEOUT = 0.5
"""Seconds that a worker may be stopped by a signal (state T), if the others can go on without a restart of all.

A worker that a debugger holds is left alone.
"""
REPORTED_AFTER = 0.1
"""The fraction of a rank's shortest timeout after which its stall is reported."""
UNEVEN = 0.02
"""Tolerance in seconds for polling jitter: if one check is late, the next follows sooner."""
PAUSE = 1.0
"""Maximum normal gap between checks, in seconds. A longer gap means that the agent or host stalled, not the worker."""
REPEAT_INTERVAL = 2.0
"""Seconds after which a verdict without effect is given again."""

WINDOW = 20
"""Number of observed durations per window when timeouts are calculated."""
SMOOTHING = 0.5
"""The weight of the latest window. NVRx's launcher merges its calculated timeouts in the same way."""
LEAST_CALCULATED = 5.0
"""Minimum calculated timeout in seconds. Polling every half second is coarse, and a short pause is not a hang."""


class Verdict(NamedTuple):
    """What to do with a worker, and why."""

    kind: Literal["soft", "hard", "stopped"]
    """``soft``: interrupt all ranks. ``hard``: end the worker. ``stopped``: kill it."""
    text: str


def judge_late(limits: Timeouts, *, idle: float, given_up: float) -> Verdict | None:
    """Decides whether to terminate a rank that is still in an iteration that all other ranks have left.

    Args:
        limits: the rank's timeouts.
        idle: seconds since the rank's last progress or work.
        given_up: seconds since the other ranks aborted the iteration.
    """
    if not limits.unresponsive or given_up < limits.hard:
        return None
    if idle >= limits.unresponsive:
        what = f"did no visible work for {idle:.1f} s ({limits.unresponsive:g} s are allowed)"
        return Verdict("hard", f"it can't be interrupted, and {what}")
    if 0 < limits.stepless <= given_up:
        what = f"did not leave its iteration for {given_up:.1f} s ({limits.stepless:g} s are allowed)"
        return Verdict("hard", f"it is busy, but {what}")
    return None


def judge_independent(ranks: Sequence[Stall]) -> Verdict | None:
    """Decides whether to terminate an independent worker, which has these ``ranks`` and can't restart in process."""
    # No other worker waits for this one, and its timeouts are never extended. So a wait for the GPU is no hurry.
    patient = [replace(rank, deadlock_timeout=rank.wait_timeout) for rank in ranks]
    found = waits.judge(patient, silent_hosts={}, host_timeout=0.0, granted={})
    if found is None or found.deadline.left > 0:
        return None
    return Verdict("hard", found.reason)


class Observed:
    """Estimates a duration for calculated timeouts, as an exponential moving average of per-window maxima."""

    def __init__(self) -> None:
        self._count = 0
        self._longest = 0.0
        self._merged = 0.0

    def add(self, seconds: float) -> None:
        """Adds one observation."""
        self._count += 1
        self._longest = max(self._longest, seconds)
        if self._count == WINDOW:
            known = self._merged or self._longest
            self._merged = SMOOTHING * self._longest + (1 - SMOOTHING) * known
            self._count, self._longest = 0, 0.0

    def limit(self, safety: float, given: float) -> float:
        """The timeout in seconds: ``given``, or less once enough was observed. 0.0 is no timeout."""
        if not safety or not self._merged:
            return given
        calculated = max(LEAST_CALCULATED, safety * self._merged)
        return min(given, calculated) if given else calculated


class Reading(NamedTuple):
    """A sample of a worker's progress page and process state."""

    phase: Phase
    iteration: int
    signs: int
    pings: int
    pings_before: int
    timeouts: Timeouts
    sections: tuple[OpenSection, ...]
    stopped: bool
    traced: bool = False
    """Whether a debugger has stopped the worker."""
    worked: bool = False
    """Whether the worker has shown activity since the last check."""
    given_up: int = -1
    """The last iteration that the job has aborted."""
    is_writing: bool = False
    """Whether the worker is writing a Seamark checkpoint."""
    activity: Activity = Activity.UNOBSERVED
    """What the main thread does, if the worker is in a tracked loop or a wrapped function."""
    advances: int = 0
    last_section: int = 0
    stopped_timeout: float = STOPPED_TIMEOUT
    """How long the worker may be stopped by a signal before it is killed; 0.0 for no limit."""

    @classmethod
    def of(cls, page: ProgressPage, *, stopped: bool, traced: bool, worked: bool, given_up: int) -> Reading:
        """Samples a progress page. Timeouts are read first, since a worker calls ``ping`` before it changes them."""
        timeouts = page.timeouts
        return cls(
            phase=page.phase,
            iteration=page.watched_iteration,
            signs=page.signs,
            pings=page.pings,
            pings_before=page.pings_before,
            timeouts=timeouts,
            sections=page.sections,
            stopped=stopped,
            traced=traced,
            worked=worked,
            given_up=given_up,
            is_writing=page.is_writing,
            activity=page.activity,
            advances=page.advances,
            last_section=page.last_section,
        )


class HangWatch:
    """Tracks one worker's timers and decides whether it hangs."""

    def __init__(self) -> None:
        self._looked = -1.0
        self._last: Reading | None = None
        self._sign = 0.0
        self._ping = 0.0
        self._work = 0.0
        self._written = 0.0
        """Seconds since the last ``ping()`` that don't count, because a checkpoint was written."""
        self._given_up: float | None = None
        self._outside = 0.0
        self._opened: dict[int, float] = {}
        self._names: dict[int, str] = {}
        self._pings = Observed()
        self._in_section: defaultdict[str, Observed] = defaultdict(Observed)
        self._had_section = False
        self._stopped: float | None = None
        self._activity_since = 0.0
        """Since when the worker has had its present activity without any progress."""
        self._given: tuple[Verdict | None, int, float] = (None, -1, 0.0)
        """The last verdict, for which iteration, and when."""

    def look(self, now: float, reading: Reading) -> Verdict | None:
        """Updates the timers and returns a hang verdict, or None. Repeated verdicts are rate-limited.

        Args:
            now: seconds of the agent's monotonic clock.
            reading: the page.
        """
        self._run_clocks(now, reading)
        verdict = self._judge(now, reading)
        given, iteration, at = self._given
        if verdict is None:
            return None
        if (
            given is not None
            and (given.kind, iteration) == (verdict.kind, reading.iteration)
            and now - at < REPEAT_INTERVAL
        ):
            return None
        self._given = (verdict, reading.iteration, now)
        return verdict

    def stall(self, rank: int, line: str, *, computes: bool) -> Stall | None:
        """Describes the worker as of the last `look`. Returns None if it makes progress, or nothing is known about it.

        Args:
            rank, line: the rank, and the line at which it was last observed.
            computes: whether the worker or its children have recently used much of a CPU or a disk.
        """
        now, reading = self._looked, self._last
        if reading is None:
            return None
        if reading.activity is Activity.UNOBSERVED:
            return None if self._stopped is None else Stall(rank, STOPPED, now - self._stopped)
        limits = reading.timeouts
        in_activity = now - self._activity_since
        seconds = now - self._ping
        idle = now - self._work
        activity = COMPUTES if computes else ELSEWHERE
        if reading.activity is Activity.DEBUGGER:
            seconds = in_activity
            activity = IN_DEBUGGER
        elif reading.stopped:
            activity = STOPPED
        elif reading.is_writing:
            return None
        elif reading.activity is Activity.COLLECTIVE:
            idle = in_activity
            activity = IN_COLLECTIVE
        if seconds < REPORTED_AFTER * limits.shortest:
            return None
        is_first_step = reading.pings == reading.pings_before
        return Stall(rank, activity, seconds, idle, line, limits.deadlock, limits.idle, limits.stepless, is_first_step)

    def _run_clocks(self, now: float, reading: Reading) -> None:
        last, paused = self._last, now - self._looked if self._looked >= 0 else 0.0
        self._last, self._looked = reading, now
        if paused > PAUSE or reading.traced or reading.activity is Activity.DEBUGGER:
            self._leave_out(paused)
            self._given_up = None
            self._opened = {number: at + paused for number, at in self._opened.items()}
            self._stopped = None
            self._activity_since += paused if paused > PAUSE else 0.0
        elif reading.is_writing:
            # The clocks only stand still. If they began again, a thread that saves often would hide a hang for ever.
            self._leave_out(paused)
            self._written += paused
            self._activity_since += paused
        pinged = self._ping
        fresh = last is None or (last.phase, last.iteration) != (reading.phase, reading.iteration)
        if fresh or reading.pings_before != getattr(last, "pings_before", -1):
            self._sign = self._ping = self._work = self._outside = now
            self._given_up = None
            self._had_section = False
        if last is not None and reading.signs != last.signs:
            self._sign = now
        if last is not None and reading.pings != last.pings:
            if not fresh and last.pings != last.pings_before:
                self._pings.add(now - self._ping + self._written)
            self._ping = self._sign = self._work = now
            self._written = 0.0
        if last is not None and reading.advances != last.advances:
            self._ping = self._work = now
        if reading.worked and reading.activity is not Activity.COLLECTIVE:
            self._work = now
        if not 0 <= reading.iteration <= reading.given_up:
            self._given_up = None
        elif self._given_up is None:
            self._given_up = now
        # A section may have begun and ended since the last look.
        is_in_section = bool(reading.sections) or reading.last_section != (0 if last is None else last.last_section)
        if is_in_section or not self._had_section:
            self._outside = now
        self._had_section = self._had_section or bool(reading.sections or reading.last_section)
        if any(section.timeout for section in reading.sections):
            # A section with its own timeout is exempt from the general ones.
            self._sign = self._ping = self._work = now
        if self._ping != pinged or last is None or reading.activity != last.activity:
            self._activity_since = now
        open_now = {section.number: section.name for section in reading.sections}
        for number, name in self._names.items():
            if number not in open_now and not fresh:
                self._in_section[name].add(now - self._opened[number])
        self._names = open_now
        self._opened = {number: self._opened.get(number, now) for number in open_now}
        self._stopped = (now if self._stopped is None else self._stopped) if reading.stopped else None

    def _leave_out(self, seconds: float) -> None:
        """Excludes ``seconds`` from all timers except the section timers."""
        self._sign += seconds
        self._ping += seconds
        self._work += seconds
        self._outside += seconds
        if self._given_up is not None:
            self._given_up += seconds

    def _judge(self, now: float, reading: Reading) -> Verdict | None:
        if self._stopped is not None and 0 < reading.stopped_timeout <= now - self._stopped + UNEVEN:
            return Verdict("stopped", f"stopped by a signal for more than {reading.stopped_timeout:g} s")
        if reading.phase is not Phase.WORKING:
            return None
        limits = reading.timeouts
        first = reading.pings == reading.pings_before
        clocks = [
            (now - self._ping, limits.initial, "did not call ping() the first time")
            if first
            else (now - self._ping, self._pings.limit(limits.safety, limits.soft), "did not call ping()"),
            (now - self._sign, limits.soft, "ran no Python"),
            (now - self._outside, limits.outside, "was in no section"),
            *(
                (
                    now - self._opened[section.number],
                    self._limit_of(section, limits.safety),
                    f"has been in section {section.name!r}",
                )
                for section in reading.sections
            ),
        ]
        more = max(0.0, limits.hard - limits.soft)
        late = [
            (seconds - limit, f"it {what} for {seconds:.1f} s ({limit:g} s are allowed)")
            for seconds, limit, what in clocks
            if 0 < limit <= seconds
        ]
        if not late:
            if self._given_up is None or reading.is_writing:
                return None
            return judge_late(limits, idle=now - self._work, given_up=now - self._given_up)
        over, sentence = max(late, key=lambda pair: pair[0])  # the first of equal ones: only a wrapper gives signs
        return Verdict("hard" if limits.hard > 0 and over >= more else "soft", sentence)

    def _limit_of(self, section: OpenSection, safety: float) -> float:
        known = self._in_section.get(section.name)
        return known.limit(safety, section.timeout) if known else section.timeout


def stopped_timeout(spec: JobSpec, *, replaces_one_rank: bool) -> float:
    """For how many seconds a worker of this job may be stopped by a signal before it is killed; 0.0 is no limit.

    ``replaces_one_rank`` says whether the job survives a kill without a restart of all workers, as with the wrapper,
    replica groups or shards. Otherwise a stopped rank is treated like any other rank that waits.
    """
    seconds = job_settings.STOPPED_TIMEOUT.read_or_default(spec.env)
    if seconds is not None:
        return seconds
    return STOPPED_TIMEOUT if replaces_one_rank else 0.0


def attempt_timeout(spec: JobSpec) -> float:
    """For how many seconds a worker of this job may work on one shard; 0.0 is no timeout.

    Only independent ranks have this timeout. In synchronous training, the other ranks wait for a rank that hangs, and
    the hang rule finds it.
    """
    if not spec.independent:
        return 0.0
    return (RuntimeConfig.from_dict(json.loads(spec.runtime)) if spec.runtime else RuntimeConfig()).attempt_timeout


class AttemptWatch:
    """Finds a worker that takes too long for one shard. The coordinator then gives the shard to another worker.

    Args:
        timeout: seconds; 0.0 is no timeout.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._lease = 0
        self._since = 0.0

    def look(self, now: float, in_hand: InHand | None) -> Verdict | None:
        """Returns a ``hard`` verdict if the worker's current shard (``in_hand``) has timed out, otherwise None."""
        lease = in_hand.lease_id if in_hand is not None else 0
        if lease != self._lease:
            self._lease, self._since = lease, now
        if not lease or not self._timeout or now - self._since < self._timeout:
            return None
        self._since = now  # repeats the verdict later, if it has no effect
        return Verdict("hard", f"its attempt at a shard took longer than {self._timeout:g} s (attempt_timeout)")
