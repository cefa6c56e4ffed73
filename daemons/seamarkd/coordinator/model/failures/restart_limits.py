"""Decides when another restart would not help a job. Only faults since the job last made progress count.

A *run* is the time from a start or restart to the next fault. It makes progress over the runs before it if

- it saves, and has begun or ended at a state at which none of them did;
- it makes more steps, optimizer steps or collectives than any other run since the last such save;
- it lasts an hour, and does not end with the same counts as one of them.

=========================================  ========================================================================
faults since the job last made progress    what follows
=========================================  ========================================================================
3 exceptions, hangs or crashes, mixed      all processes are replaced, because the cause may be in their memory
another one in the new processes           the job ends
the same exception ends two starts         the job ends, because these were new processes already
100 that may be outages                    the job ends
more deaths than ``--max-restarts``        the job ends
=========================================  ========================================================================

Without the wrapper, the failures by an outage count toward none of these limits (``outages.py``).

Agents report progress, and the lighthouse reports faults. Both name their run, so either may be first.
"""

from __future__ import annotations

import math
import re
from collections.abc import Hashable, Iterable
from typing import Literal, NamedTuple

from seamark._failures.backoff import SHORT_LIFE
from seamark._protocol.messages import Reached

OWN_FAULTS = 3
OUTAGES = 100
"""Number of possible outages that a job survives without progress. The back-offs between them total eight minutes."""
LONG_RUN = 3_600.0
"""Seconds after which a run counts as progress by its length alone.

A script may save in a way that Seamark does not see, and such a job has to survive a fault a day.
"""
REPORT_TIMEOUT = 5.0
"""Seconds that a verdict waits for an agent to say how far a run got. Its host may be gone."""
KEPT = 1_000
AGAIN = "twice in the same way, before any rank had completed a step"
MISTAKE = "by a mistake that a restart can't correct"
WRONG_USE = re.compile(r"^seamark\.inprocess\.exceptions\.(RestartError|MissingEnvironmentError): ")
"""Matches the exceptions that the client library raises when the script misuses it."""

Kind = Literal["own", "outage", "death"]
"""The class of a fault for the restart limits.

``own`` is an exception, a hang, or a crash in native code. ``outage`` is a lost connection or TCPStore. ``death`` is
any other process exit, such as a kill.
"""
Verdict = Literal["go-on", "replace", "end"]


class Run(NamedTuple):
    """Identifies the period from a start or restart to the next fault. Without the wrapper, a generation is one run."""

    generation: int
    iteration: int


NO_RUN = Run(-1, -1)


class Fault(NamedTuple):
    """A fault that has ended a run, and the number of its incident."""

    run: Run
    at: float
    kind: Kind
    incident: int


class RestartBudget:
    """The restarts of processes that ``--max-restarts`` leaves to a job.

    Args:
        limit: restarts allowed without progress.
        spent: times of earlier restarts, the oldest first.
    """

    def __init__(self, limit: int, spent: Iterable[float] = ()) -> None:
        self.limit = limit
        self.spent = list(spent)

    @property
    def remaining(self) -> int:
        """The number of restarts left."""
        return max(0, self.limit - len(self.spent))

    def spend(self, now: float) -> bool:
        """Counts a restart. False if none is left."""
        if self.remaining == 0:
            return False
        self.spent.append(now)
        return True

    def refund(self, count: int) -> None:
        """Gives back the last restarts, for which the job was not to blame."""
        self.spent = self.spent[: max(0, len(self.spent) - count)]

    def renew(self, before: float = math.inf) -> bool:
        """Forgets the restarts before this time, by default all. False if there were none."""
        count, self.spent = len(self.spent), [at for at in self.spent if at >= before]
        return len(self.spent) < count


class Progress:
    """The furthest point that a job has reached, and its faults since.

    Attributes:
        faults: the oldest first.
        ended_at: when a rank first reported the end of the latest run that has ended.
    """

    def __init__(self) -> None:
        self.faults: list[Fault] = []
        self.ended_at = 0.0
        self._excused: list[tuple[float, Run]] = []
        """The ends of the runs whose faults don't count."""
        self._ended = self._further = self._saved = self._first_after_save = NO_RUN
        self._to_surpass: dict[Hashable, int] = {}
        """By wrapped call and training: the counts of a tracked loop, since the last new save."""
        self._furthest: dict[Hashable, int] = {}
        self._most: dict[Hashable, int] = {}
        """The highest counts of the runs since the last new save."""
        self._shows_steps = self._shows_collectives = False
        self._seen: dict[Hashable, None] = {}
        self._began: dict[Run, float] = {}
        self._start_errors: dict[str, tuple[Hashable, str]] = {}

    # --- progress --------------------------------------------------------------------------------------------

    def began(self, now: float, run: Run) -> None:
        """Records the start time of a run."""
        self._began = {**dict([*self._began.items()][-OWN_FAULTS:]), run: now}

    def ended(self, now: float, run: Run, reached: Reached) -> bool:
        """Records how far a rank got in a run that has ended. Returns whether that counts as progress."""
        if run > self._ended:
            self._ended, self.ended_at = run, now
        counts = reached.steps, reached.optimizer_steps, reached.collectives
        self._shows_steps = self._shows_steps or any((*counts[:2], reached.saved_step))
        self._shows_collectives = self._shows_collectives or reached.collectives > 0
        has_saved = self._is_new_save(reached, counts)
        if has_saved:
            self.saved(run)
        has_more = self._has_more(run, reached, counts)
        is_long = any(counts) and self._is_new((reached.call, counts)) and now - self._began.get(run, now) >= LONG_RUN
        if has_more or is_long:
            self.got_further(run)
        return has_saved or has_more or is_long

    def _is_new_save(self, reached: Reached, counts: tuple[int, ...]) -> bool:
        if not reached.saved_step:
            return reached.has_saved and self._is_new(reached.weights or (reached.call, counts, reached.error))
        # Not only a higher step counts, because a second training of the script begins with low ones again.
        training = reached.call, reached.training
        found = self._is_new((training, reached.saved_step)), self.is_higher("checkpoint", reached.saved_step)
        # Another rank may have been interrupted just before this step.
        self._is_new((training, reached.saved_step - 1))
        return any(found)

    def _has_more(self, run: Run, reached: Reached, counts: tuple[int, ...]) -> bool:
        if reached.finished > 0 or (reached.call, reached.training, "finished") in self._to_surpass:
            return self._has_surpassed(run, reached)
        # A rank that another one interrupts may or may not have finished its step.
        if reached.interrupted or run <= self._saved:
            return False
        # The number of collectives also depends on how the state was restored, so steps are the better measure.
        usable = counts[:2] if self._shows_steps else counts
        higher = [_is_higher(self._most, (reached.call, kind), count) for kind, count in enumerate(usable)]
        if any(higher) and self._first_after_save <= self._saved != NO_RUN:
            # The run that saved began at an older state, so it is not known which of the two got further.
            self._first_after_save = run
        return any(higher) and run != self._first_after_save

    def _has_surpassed(self, run: Run, reached: Reached) -> bool:
        """Whether the run made progress, for a loop whose step count survives restarts.

        Code after the loop is judged by its step and optimizer counts alone.
        """
        counts = {"steps": reached.steps, "updates": reached.optimizer_steps} if run > self._saved else {}
        has_more = False
        for kind, count in (counts | {"finished": reached.finished}).items():
            key = reached.call, reached.training, kind
            # While one rank fails in a step, another one may finish it. So one step more is no progress.
            if count > self._to_surpass.setdefault(key, count) + 1:
                self._to_surpass[key], has_more = count, run > self._saved
        return has_more

    def is_higher(self, what: str, count: int) -> bool:
        """Updates the maximum of a counter that survives restarts. Returns whether ``count`` is a new maximum."""
        return _is_higher(self._furthest, what, count)

    def _is_new(self, state: Hashable) -> bool:
        if state in self._seen:
            return False
        self._seen[state] = None
        if len(self._seen) > KEPT:
            del self._seen[next(iter(self._seen))]
        return True

    def saved(self, run: Run) -> None:
        """Records that ``run`` has saved a new state, from which later runs resume."""
        self.got_further(run)
        if run > self._saved:
            self._saved, self._most, self._to_surpass = run, {}, {}

    def got_further(self, run: Run) -> None:
        """Records that ``run`` has made progress, and forgets the faults of earlier runs."""
        self._further = max(self._further, run)
        self.faults = [fault for fault in self.faults if fault.run >= run]

    def got_further_in(self, generation: int) -> bool:
        """Whether the job's latest progress was made in this generation."""
        return self._further.generation == generation

    def got_further_after(self, generation: int) -> bool:
        """Whether a generation after this one has made progress."""
        return self._further.generation > generation

    def run_at(self, time: float, present: Run) -> Run:
        """The run that the job was in at this time, as far as it matters to its faults."""
        ends = [*((fault.at, fault.run) for fault in self.faults), *self._excused]
        return min((end for end in ends if end[0] >= time), default=(time, present))[1]

    @property
    def shows_nothing(self) -> bool:
        """Whether the job has never reported a progress counter, so that only elapsed time can indicate progress."""
        return not (self._shows_steps or self._shows_collectives or self._furthest)

    # --- faults ----------------------------------------------------------------------------------------------

    def failed(self, fault: Fault) -> None:
        """Counts a fault, unless a later run has already made progress."""
        if fault.run >= self._further:
            self.faults.append(fault)
            del self.faults[1:-KEPT]

    def excuse(self, now: float, run: Run) -> None:
        """Records the end of a run whose fault doesn't count, so that later runs get no credit for its checkpoints."""
        self._excused.append((now, run))
        del self._excused[1:-KEPT]

    def forgive(self) -> None:
        """Forgets all faults, because the job leaves the host that seems to have caused them."""
        self.faults = []
        self._start_errors.clear()

    def verdict(self, now: float, generation: int) -> Verdict:
        """Decides from the counted faults whether to continue, replace this generation's processes, or end the job."""
        known = [fault for fault in self.faults if fault.run <= self._ended or now - fault.at >= REPORT_TIMEOUT]
        if sum(fault.kind == "outage" for fault in self.faults) > OUTAGES:
            return "end"
        own = [fault.run.generation for fault in known if fault.kind == "own" and fault.run >= self._first_after_save]
        if len(own) < OWN_FAULTS:
            return "go-on"
        if own[OWN_FAULTS - 1] == generation:
            return "replace"
        return "end" if own[-1] > own[OWN_FAULTS - 1] else "go-on"

    def is_last_try(self, generation: int) -> bool:
        """Whether another exception, hang or crash of this generation ends the job, unless it has made progress."""
        return sum(fault.kind == "own" and fault.run.generation < generation for fault in self.faults) >= OWN_FAULTS

    def start_failed(self, who: str, start: Hashable, error: str, lived: float) -> str:
        """Records a process exit before any rank's first step, and decides whether another start could help.

        Args:
            who: its member if it is replaced alone; empty if all processes are restarted.
            start: tells this start from the one before.
            error: the exception that has ended it; empty for none.
            lived: the lifetime of the process in seconds.

        Returns:
            Why another start would not help, as the end of a sentence; empty if it may help.
        """
        if WRONG_USE.match(error):
            return MISTAKE
        start_before, error_before = self._start_errors.get(who, (None, ""))
        if start == start_before and error_before:
            return ""  # the errors of the other ranks follow from the first one
        # A later failure may have another cause, also in a script that never calls ``ping()``.
        error = error if lived < SHORT_LIFE else ""
        self._start_errors[who] = start, error
        return AGAIN if error and error == error_before else ""


def _is_higher(highest: dict[Hashable, int], what: Hashable, count: int) -> bool:
    if count <= highest.get(what, 0):
        return False
    highest[what] = count
    return True
