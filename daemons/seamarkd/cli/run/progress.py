"""Decides which lines ``seamark run`` prints about a job's progress and its recoveries. It does no I/O."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from rich.text import Text

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    CONTINUED_WITHOUT,
    DETAIL,
    DIFFERS,
    FELL_BACK,
    IS_OTHERWISE_BUSY,
    IS_RUNNING,
    IS_SAVING,
    OF_ONE_RANK,
    SILENT_HOST,
    Incident,
    JobStatus,
    ResumeCheck,
    ResumeVerdict,
)
from seamarkd.common.counts import counted
from seamarkd.common.jobs import ENDED, restarts_of, workers_called
from seamarkd.common.timeline import format_duration, pause, repeated_steps, restored_step
from seamarkd.views.activity import ROUTINE, activity_of, restarts_in_words
from seamarkd.views.checks import counts_line, verdict_line
from seamarkd.views.text import styled

SECONDS = re.compile(r"(?<=waited for )\d+ s")
"""Matches the elapsed time in a waiting job's status, which is ignored when statuses are compared."""
SLOW = 120.0
"""Seconds after which a routine phase, such as the imports, is printed although nothing has failed."""
MAX_REQUESTS = 5
"""The max number of requests for one restart's cost. Some scripts never report it, and the reply can be large."""
BRIEF = 5.0
"""Seconds after which an emergency checkpoint, or a wait for nodes, is printed."""
VERDICT_WAIT = 600.0
"""Seconds for which the line of a resume waits for its verdict, which needs the repeated steps."""
DIFFERENCE_WAIT = 3.0
"""Seconds for which a difference waits for the line of its resume."""
NOTE_WAIT = 1.0
"""Seconds for which a note about one rank's file waits for the same note of the other ranks."""


class Events:
    """Picks the statuses that are printed without ``--verbose``: failures, waits and slow phases, each once."""

    def __init__(self) -> None:
        self._state, self._since, self._is_printed = "", 0.0, False
        self._is_interrupted = False
        self._incidents = 0
        self._event = ""
        """The state that was printed last, apart from saves. It returns after each of them."""

    def take(self, status: JobStatus, now: float) -> str:
        """Returns the text to print for this status, or an empty one."""
        if (state := SECONDS.sub("", activity_of(status))) != self._state:
            self._state, self._since, self._is_printed = state, now, state == self._event
            if not self._is_printed and status.activity != IS_SAVING:
                self._event = ""
        if status.activity == IS_RUNNING:
            # After a restart, the line of `Recoveries` says that the job runs again.
            has_waited = self._is_interrupted and status.incidents == self._incidents
            self._is_interrupted, self._incidents = False, status.incidents
            return "is running" if has_waited else ""
        if self._is_printed or now - self._since < _patience_with(status):
            return ""
        self._is_printed = True
        self._is_interrupted |= status.activity not in ROUTINE
        if status.activity != IS_SAVING:
            self._event = state
        return activity(status)


def _patience_with(status: JobStatus) -> float:
    """Returns the seconds for which an activity must last to be printed."""
    if status.activity in ROUTINE:
        return SLOW
    awaits_nodes = status.state == "PENDING" and status.activity == IS_OTHERWISE_BUSY
    return BRIEF if awaits_nodes or status.activity == IS_SAVING else 0.0


class Returns:
    """Reports that the silent hosts of a job are back, if the job continues without a restart."""

    def __init__(self) -> None:
        self._before: JobStatus | None = None
        self._at_start = (0, 0)
        """The generation and the incidents when the wait began. The first status of a restart may still show it."""

    def take(self, status: JobStatus) -> str:
        """Returns the text to print for this status, or an empty one."""
        before, self._before = self._before, status
        if before is None or before.wait is None or before.wait.kind != SILENT_HOST:
            self._at_start = (status.generation, status.incidents)
            return ""
        is_unharmed = (status.generation, status.incidents) == self._at_start
        is_over = status.wait is None or status.wait.kind != SILENT_HOST
        if not is_over or not is_unharmed or status.state not in ("STARTING", "RUNNING", "SUCCEEDED"):
            return ""
        return f"{before.wait.text.removesuffix('silent')}back; the job continues without a restart"


class Notes:
    """Picks the notes of a job that are printed: each once, and in their order. Details need ``verbose``."""

    def __init__(self, *, verbose: bool = False) -> None:
        self._verbose = verbose
        self.printed: set[str] = set()
        self.due_at = math.inf
        """The time at which `take` has a note, even if nothing more is heard."""

    def take(self, status: JobStatus, now: float) -> list[str]:
        """Returns the notes to print now."""
        details = {note.text for note in status.coded_notes if note.code == DETAIL and not self._verbose}
        new = [text for text in status.notes if text not in self.printed and text not in details]
        of_one_rank = {note.text for note in status.coded_notes if note.code == OF_ONE_RANK}
        waiting = [text for text in new if text in of_one_rank]
        if waiting and now < self.due_at and status.state not in ENDED:
            self.due_at = min(self.due_at, now + NOTE_WAIT)
            new = new[: new.index(waiting[0])]
        else:
            self.due_at = math.inf
        self.printed.update(new)
        return new


class Resumed(NamedTuple):
    """The line about the recovery from an incident. ``step`` is the restored step if a verdict may follow, or 0."""

    incident: int
    step: int
    line: str

    def is_judged_by(self, check: ResumeCheck) -> bool:
        """Whether ``check`` is the verdict on this resume. A fall only says which resume follows."""
        return self.step > 0 and check.incident == self.incident and check.verdict.outcome != FELL_BACK

    def with_verdict(self, verdict: ResumeVerdict) -> str:
        """Returns the line with the verdict and its step. The first step after a restart may be an earlier loop's."""
        cost = self.line.removeprefix(f"resumed from step {self.step}")
        return f"resumed from step {verdict.resumed_from}{cost}; {verdict.text}"


class Recoveries:
    """Reports the resumed step and the lost time of each restart, once the first step after it is done."""

    def __init__(self) -> None:
        self._reported: int | None = None
        self._last: JobStatus | None = None
        self._requests, self._asked_at_step = 0, -1
        self._first_step: JobStatus | None = None
        self._step_seconds = self._lost = 0.0
        self._measured = 0
        """The number of restarts whose whole cost is in ``_lost``."""
        self._counted: set[int] = set()
        """The numbers of the incidents whose cost is in ``_lost``."""

    @property
    def is_pending(self) -> bool:
        """Whether a restart has not been reported yet."""
        return self._last is not None and self._last.incidents > self.reported

    @property
    def reported(self) -> int:
        """The number of the latest incident that needs no line any more."""
        return self._reported or 0

    @property
    def is_ready(self) -> bool:
        """Whether a job with checks has recovered, and no request has followed. Its verdict comes soon."""
        last = self._last
        return last is not None and last.checks is not None and last.recovered > self.reported and not self._requests

    def lost_time(self, restarts: int, running_for: float = math.inf) -> str:
        """Describes the time that the job's ``restarts`` have lost. Returns an empty string if none of it is known."""
        # The time of the repeated steps is an estimate, which a slow phase of the job can make too high.
        if not 0 < self._lost <= running_for:
            return ""
        return f"lost {'at least ' if self._measured < restarts else ''}{format_duration(self._lost)}"

    def observe(self, status: JobStatus) -> None:
        """Records new restarts, and measures the average step time between restarts."""
        last, self._last = self._last, status
        if last is not None and status.recovered != last.recovered:
            # The earlier requests came too soon, however many they were.
            self._requests, self._asked_at_step = 0, -1
        if last is None:
            is_first_start = status.incidents == status.inherited > status.recovered
            self._reported = status.incidents - is_first_start
        elif status.inherited != last.inherited:
            # Only the recovery from the loss of the last master is news.
            self._reported = status.inherited - 1
        elif status.incidents != last.incidents or status.step < last.step:
            self._requests, self._first_step = 0, None
        elif status.step > last.step and status.activity == IS_RUNNING and not self.is_pending:
            first = self._first_step = self._first_step or status
            if status.step > first.step:
                self._step_seconds = (status.running_for - first.running_for) / (status.step - first.step)

    def should_ask(self) -> bool:
        """Returns whether to request the job's incidents now, and counts the request."""
        last = self._last
        if last is None or not self.is_pending:
            return False
        is_futile = last.state != "RUNNING" or last.step == self._asked_at_step or self._requests >= MAX_REQUESTS
        if is_futile and not self.is_ready:
            return False
        self._requests, self._asked_at_step = self._requests + 1, last.step
        return True

    def lines(self, incidents: list[Incident]) -> list[Resumed]:
        """Returns a line for each incident whose cost has become known.

        A job with checks that has succeeded also gets one for a last resume without a cost: it had no step left, or its
        processes have ended before they reported the first one.
        """
        last = self._last
        is_checked = last is not None and last.checks is not None
        new = [one for one in incidents if one.number > self.reported]
        lines = [
            Resumed(one.number, max(0, restored_step(one)) if is_checked else 0, recovery_line(one, self._step_seconds))
            for one in new
            if has_recovered(one)
        ]
        inherited = [one for one in incidents if last is not None and one.number <= last.inherited]
        for one in filter(has_recovered, (*inherited, *new)):
            if one.number in self._counted:
                continue
            self._counted.add(one.number)
            self._lost += lost_seconds(one, self._step_seconds)
            self._measured += is_measured(one, self._step_seconds)
        has_succeeded = is_checked and last is not None and last.state == "SUCCEEDED"
        if has_succeeded and new and not has_recovered(new[-1]) and (step := restored_step(new[-1])) > 0:
            lines.append(Resumed(new[-1].number, step, f"resumed from step {step}"))
        self._reported = lines[-1].incident if lines else self._reported
        return lines


class Verdicts:
    """Adds each verdict to the line of its resume, or gives it a line of its own if that is printed already."""

    def __init__(self) -> None:
        self.has_shown_difference = False
        self._seen: int | None = None
        self._checks: list[tuple[ResumeCheck, float]] = []
        self._held: list[tuple[Resumed, float]] = []
        """Like ``_checks``, what is not printed yet, each with the time until which it may wait."""
        self._unjudged: set[int] = set()
        """The incidents whose resume was printed without its verdict."""
        self._overtaken: set[int] = set()
        """The incidents whose resume was printed without its cost, because the next failure came first."""

    @property
    def due_at(self) -> float:
        """The time at which `due` has a line, even if nothing more is heard."""
        return min((until for _, until in (*self._held, *self._checks)), default=math.inf)

    def observe(self, status: JobStatus, now: float) -> None:
        """Takes the new verdicts of a status. A command that attaches to a job skips the earlier ones."""
        latest = status.checks.latest if status.checks else []
        # A fall that restarts the job is printed as the reason for that.
        for check in (each for each in latest if not each.verdict.restarts):
            if self._seen is not None and check.number > self._seen and check.incident >= status.inherited:
                self._checks.append((check, now + _patience_for(check)))
        self._seen = max([self._seen or 0, *(check.number for check in latest)])

    def hold(self, lines: list[Resumed], now: float) -> None:
        """Takes the lines of `Recoveries`."""
        new = [resumed for resumed in lines if resumed.incident not in self._overtaken]
        self._held += [(resumed, now + VERDICT_WAIT if resumed.step else now) for resumed in new]

    def due(self, status: JobStatus, reported: int, now: float) -> list[Text]:
        """Returns the lines to print now. No line of `Recoveries` will come for the incidents up to ``reported``."""
        has_ended, lines = status.state in ENDED, []
        for resumed, until in self._held.copy():
            own = [each for each in self._checks if resumed.is_judged_by(each[0])]
            if own or has_ended or now >= until or status.incidents > resumed.incident:
                self._held.remove((resumed, until))
                line = resumed.line
                if own and own[0][0].verdict.outcome != DIFFERS:
                    self._checks.remove(own[0])
                    line = resumed.with_verdict(own[0][0].verdict)
                elif resumed.step:
                    self._unjudged.add(resumed.incident)
                lines.append((resumed.incident, of_job(status, line)))
        for check, until in self._checks.copy():
            has_failed_again = status.state == "RESTARTING" or status.incidents > check.incident
            if check.incident <= reported or has_ended or has_failed_again or now >= until:
                self._checks.remove((check, until))
                if has_failed_again and check.verdict.outcome not in (DIFFERS, FELL_BACK):
                    self._overtaken.add(check.incident)
                is_warning = check.verdict.outcome == DIFFERS
                is_late = check.incident in self._unjudged
                line = check.verdict.text if is_late and not is_warning else verdict_line(check.verdict)
                self.has_shown_difference |= is_warning
                lines.append((check.incident, styled((line, "yellow")) if is_warning else of_job(status, line)))
        return [line for _, line in sorted(lines, key=lambda each: each[0])]


def _patience_for(check: ResumeCheck) -> float:
    """Returns the seconds for which a verdict waits for the line of its resume. A fall comes before that line."""
    return {DIFFERS: DIFFERENCE_WAIT, FELL_BACK: 0.0}.get(check.verdict.outcome, math.inf)


def has_recovered(incident: Incident) -> bool:
    """Whether a rank has completed a step since the incident, so that its cost is known."""
    return any(stamps.first_step >= 0 for stamps in incident.stamps.values()) and pause(incident) > 0


def lost_seconds(incident: Incident, step_seconds: float) -> float:
    """Returns the pause of an incident, plus its repeated steps at the pace of ``step_seconds``."""
    return pause(incident) + max(0, repeated_steps(incident)) * step_seconds


def is_measured(incident: Incident, step_seconds: float) -> bool:
    """Whether `lost_seconds` has the whole cost. If no host has kept its memory, some repeated steps may be unknown."""
    is_counted = any(stamps.repeated_steps >= 0 for stamps in incident.stamps.values())
    return is_counted and (repeated_steps(incident) <= 0 or step_seconds > 0)


def recovery_line(incident: Incident, step_seconds: float) -> str:
    """Describes the step from which a job resumed and the time that it lost. ``step_seconds`` is 0 if unknown."""
    step, steps, paused = restored_step(incident), repeated_steps(incident), pause(incident)
    resumed = f"resumed from step {step}" if step >= 0 else "restarted"
    if steps <= 0 and any(failure.cause.code == cause_codes.PAUSE for failure in incident.failures):
        return f"{resumed} after a pause of {format_duration(paused)}"
    if incident.outcome == CONTINUED_WITHOUT:
        resumed = f"{resumed} without the lost ranks" if step >= 0 else "continued without the lost ranks"
    at_least = "" if is_measured(incident, step_seconds) else "at least "
    return f"{resumed}; lost {at_least}{format_duration(lost_seconds(incident, step_seconds))}"


def result_line(status: JobStatus, recoveries: Recoveries, *, is_preempted: bool = False) -> Text:
    """Describes how a job has ended, with its restarts, the time that they have lost, and the verdicts on them."""
    # The time under earlier masters is not part of this job's.
    lost = recoveries.lost_time(restarts_of(status), math.inf if status.inherited else status.running_for)
    facts = ", ".join(filter(None, (f"{status.running_for:.1f} s", restarts_in_words(status), lost)))
    if verdicts := counts_line(status.checks.counts) if status.checks else "":
        facts += f"; {verdicts}"
    state = "preempted" if is_preempted else status.state.lower()
    colour = "green" if status.state == "SUCCEEDED" else "red"
    reason = f": {status.result.removeprefix('stopped: ')}" if status.result else ""
    return styled(f"job {status.job} ", (state, colour), f"{reason} ({facts})")


def activity(status: JobStatus) -> str:
    """Describes what the job is doing now."""
    return activity_of(status) + ("; Ctrl-C skips the wait" if is_saving(status) else "")


def of_job(status: JobStatus, text: str) -> Text:
    """Prefixes ``text`` with the job's name."""
    return styled((f"{status.job}  ", "bold"), text)


def is_saving(status: JobStatus) -> bool:
    """Whether the job is ending and waits for its emergency checkpoint. A draining host also writes one."""
    return status.state == "STOPPING" and status.activity == IS_SAVING and not status.is_paused


def progress_line(status: JobStatus, shards: str) -> Text:
    """A job's state on one line; ``shards`` is the progress of its shards, empty if it has none."""
    # Ranks that share shards without a wrapped function have no iterations and steps.
    steps = status.step > 0 or not shards
    parts = [
        f"{status.alive}/{status.world_size} {workers_called(status)}" if status.world_size else "",
        shards,
        f"iteration {status.iteration}" if steps and not status.tracked and status.iteration >= 0 else "",
        counted(restarts_of(status), "restart") if steps else "",
        f"step {status.step}" if steps else "",
        f"{status.running_for:.0f} s",
        activity(status),
    ]
    return of_job(status, " · ".join(part for part in parts if part))
