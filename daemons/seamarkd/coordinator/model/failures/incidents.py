"""The incidents of a job: one record for each fault or other restart, with what each process reported about it.

Events of the lighthouse say what failed and when the quorum was answered. Exit reports say how a process ended.
Timelines say when each worker was told, had aborted and was back. Pure: all times come from the reports.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from collections.abc import Collection, Mapping
from itertools import takewhile
from typing import Any

from msgspec.structs import replace

from seamark._protocol.messages import (
    ENDED_THE_JOB,
    UNDECIDED,
    Failure,
    FailureEvent,
    Incident,
    QuorumEvent,
    Stamps,
    Timeline,
    Whereabouts,
    WorkerExited,
    WorkerStarted,
)
from seamarkd.common.detectors import CUT_OFF, FOUND_LATE, UNKNOWN, follows_from_peer, hangs_with_its_job
from seamarkd.common.timeline import MOMENTS
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.model.failures.hang_analysis import blocking_ranks, explain_hang

KEPT = 1_000
"""Maximum number of incidents kept in memory per job. Incident numbers keep increasing."""
RECENT = 64
"""Number of recent incidents that a late report is matched against."""
MOST_FAILURES = 128
"""Number of failures in an incident from which later exits are left out. The exit of one rank can end all others."""
EXPLAIN_INTERVAL = 100
"""In a job with many ranks, the number of further reports after which a hang is analyzed again."""
_NUMBERS = re.compile(r"0x[0-9a-f]+|\d+")
"""Matches numbers such as process ids and addresses, which differ between otherwise identical faults."""


class _Timelines:
    """The stamps of an incident while its ranks report them, and the number of those with a first step."""

    def __init__(self, stamps: Mapping[str, Stamps]) -> None:
        self.stamps = dict(stamps)
        self.stepped = sum(own.first_step >= 0 for own in stamps.values())

    def put(self, member: str, stamps: Stamps) -> None:
        """Adds or replaces the stamps of a member."""
        known = self.stamps.get(member)
        if known is not None and known.first_step >= 0:
            self.stepped -= 1
        if stamps.first_step >= 0:
            self.stepped += 1
        self.stamps[member] = stamps


class IncidentLog:
    """The incidents of one job, oldest first.

    Their ``stamps`` change in place, because a copy for each rank's report would take quadratic time.

    Args:
        incidents: the latest incidents from an earlier coordinator.
        outcomes: the number of all its incidents by their outcome, if it has told that.
    """

    def __init__(self, incidents: list[Incident] | None = None, outcomes: Mapping[str, int] | None = None) -> None:
        self.incidents = incidents or []
        self.outcomes = Counter(outcomes or (one.outcome for one in self.incidents if one.outcome != UNDECIDED))
        """The number of all incidents by their outcome, also of those that are not kept."""
        self._undecided = [one.number for one in self.incidents if one.outcome == UNDECIDED]
        last = self.incidents[-1] if self.incidents else None
        self._open = last is not None and last.next_iteration < 0 and not last.closed
        self._exits: OrderedDict[str, WorkerExited] = OrderedDict()
        self._starts: OrderedDict[str, WorkerStarted] = OrderedDict()
        """The start report of each replacement, keyed by the incarnation that it replaces."""
        self._whereabouts: dict[int, dict[int, Whereabouts]] = {}
        """By iteration and rank: where the rank was when a hang ended the iteration."""
        self._told_by: dict[tuple[int, int], tuple[str, str, str]] = {}
        """By iteration and rank: the member, incarnation and node of that rank."""
        self._restarted_after = max((one.number for one in self.incidents if one.ended_generation >= 0), default=0)
        """The number of the incident that has caused the last restart of all workers; 0 if there was none."""
        self._changed: set[int] = set()
        self._unaccounted: set[int] = set()
        self._timelines = _Timelines({})
        """Of the incident that has got the latest timeline."""
        self._stamped: set[int] = set()
        """The incidents with new timelines. The accounts get them when they are stored."""
        self.unstored_timelines = 0
        """The number of timelines since the last call of ``take_changed``."""
        self.inherited = 0
        """The number of the incidents under earlier masters, whose generations and iterations are not this job's."""

    def mark_inherited(self) -> None:
        """Says that all present incidents come from earlier masters. The job's first workers recover from the last."""
        self.inherited = self._restarted_after = self.count
        self._changed = {incident.number for incident in self.incidents}

    def take_unaccounted(self) -> list[Incident]:
        """The incidents that are new or have changed since the last call, for the accounts."""
        if not self._unaccounted:
            return []
        unaccounted = [incident for incident in self.incidents[-RECENT:] if incident.number in self._unaccounted]
        self._unaccounted.clear()
        return [incident for incident in unaccounted if incident.number > self.inherited]

    @property
    def is_open(self) -> bool:
        """Whether neither a quorum nor a restart of all workers has followed the latest failure yet."""
        return self._open

    @property
    def undecided(self) -> list[Incident]:
        """The incidents without an outcome, oldest first."""
        if not self._undecided:
            return []
        latest = takewhile(lambda one: one.number >= self._undecided[0], reversed(self.incidents))
        return [one for one in latest if one.outcome == UNDECIDED][::-1]

    def decide(self, number: int, outcome: str) -> None:
        """Records the outcome of an undecided incident. Only one that has ended the job takes further failures."""
        self._undecided.remove(number)
        self.outcomes[outcome] += 1
        position = next(at for at in reversed(range(len(self.incidents))) if self.incidents[at].number == number)
        decided = replace(self.incidents[position], outcome=outcome)
        if self._open and number == self.count and outcome != ENDED_THE_JOB:
            self._open = False
            decided = replace(decided, closed=True)
        self._change(position, decided)

    @property
    def lacks_its_cause(self) -> bool:
        """Whether the open incident has only errors which say that another rank is gone."""
        return self._open and all(follows_from_peer(failure.cause) for failure in self.incidents[-1].failures)

    @property
    def ended_generation(self) -> int:
        """The latest generation of processes whose end has an incident; -1 if there is none."""
        return self.numbered(self._restarted_after).ended_generation if self._restarted_after > self.inherited else -1

    def exits(self, generation: int) -> list[WorkerExited]:
        """How the processes of a generation have ended, in the order of the reports."""
        return [one for one in self._exits.values() if one.generation == generation]

    def has_exited(self, incarnation: str, generation: int) -> bool:
        """Whether this process is known to have ended in this generation."""
        return incarnation in self._exits and self._exits[incarnation].generation == generation

    @property
    def unanswered(self) -> int:
        """The iteration that the open incident has ended, and that no quorum follows yet; -2 if there is none."""
        return self.incidents[-1].iteration if self._open else -2

    def take_changed(self) -> tuple[Incident, ...]:
        """The incidents that have changed since the last call."""
        changed = [incident for incident in self.incidents if incident.number in self._changed]
        self._changed.clear()
        self._unaccounted |= self._stamped
        self._stamped.clear()
        self.unstored_timelines = 0
        # Another thread writes them to the database.
        return tuple(replace(incident, stamps=incident.stamps.copy()) for incident in changed)

    @property
    def count(self) -> int:
        """The number of all incidents so far."""
        return self.incidents[-1].number if self.incidents else 0

    @property
    def last_recovered(self) -> int:
        """The number of the latest incident after which a rank has completed a step; 0 if no recent one has that."""
        latest = (self.incidents[position] for position in self._latest())
        return next((one.number for one in latest if any(own.first_step >= 0 for own in one.stamps.values())), 0)

    def before_resume(self, generation: int) -> int:
        """The number of the incident after which a process of this generation has resumed; 0 if there is none.

        A later incident may have begun, or may even have ended that process.
        """
        over = self.incidents[:-1] if self._open else self.incidents
        earlier = (one for one in reversed(over) if one.ended_generation < generation or one.number <= self.inherited)
        return next((one.number for one in earlier), 0)

    def numbered(self, number: int) -> Incident:
        """The incident with this number, or the oldest one that is kept."""
        return next(incident for incident in self.incidents if incident.number >= number)

    @property
    def same_faults(self) -> int:
        """How many of the latest incidents in a row began in the same way with the same rank."""
        ways = [_way(incident.failures[0]) for incident in reversed(self.incidents[-RECENT:])]
        return next((count for count, way in enumerate(ways) if way != ways[0]), len(ways))

    def failed(self, event: FailureEvent, *, alone: bool = False) -> bool:
        """Adds a failure to the open incident, or begins a new one. False if it is known already, or left out.

        ``alone`` means that the other ranks don't restart, so that no quorum will close the incident.
        """
        failure = self._with_exit(event.failure)
        if self._is_known(failure):
            return False
        replacement = self._starts.get(failure.incarnation)
        started = {failure.member: replacement.forked_at} if replacement else {}
        exited = self._exits.get(failure.incarnation)
        # The lighthouse's event may be slower than the restart that the exit has caused.
        is_late = exited is not None and exited.generation <= self.ended_generation
        if (is_late and self.count == self._restarted_after) or (self._continues(failure) if alone else self._open):
            incident = self.incidents[-1]
            if _is_one_too_many(incident, failure):
                return False
            failures = sorted([*incident.failures, failure], key=_precedence)
            self._change(-1, replace(incident, failures=failures, started=incident.started | started))
            self._explain(failure.iteration)
            return True
        self._open = not alone
        self._note(self.count + 1)
        self._undecided = [*self._undecided[1 - KEPT :], self.count + 1]
        self.incidents.append(
            Incident(
                number=self.count + 1,
                group=event.group,
                iteration=failure.iteration,
                failures=[failure],
                consequences=[],
                next_iteration=-1,
                quorum_at=-1.0,
                members=[],
                stamps={},
                started=started,
                log_tail=exited.log_tail if exited else [],
                closed=alone,
                outcome=UNDECIDED,
            )
        )
        del self.incidents[:-KEPT]
        self._explain(failure.iteration)
        return True

    def answered(self, event: QuorumEvent) -> bool:
        """Closes the open incident with the quorum that followed it. Returns False if no incident is open."""
        if not self._open:
            return False
        self._open = False
        ended = replace(
            self.incidents[-1],
            consequences=event.consequences,
            next_iteration=event.iteration,
            quorum_at=event.answered_at,
            members=event.members,
        )
        self._change(-1, ended)
        self._explain(ended.iteration)
        return True

    def restarted(self, generation: int, step: int = -1, date: float = -1.0) -> bool:
        """Closes the open incident on a restart of all workers, since no quorum will. Returns False if none is open.

        ``step`` is the last step that the workers of ``generation`` completed, and ``date`` is its Unix time.
        """
        # All hangs outside of the wrapper have the iteration -1.
        self._whereabouts.pop(-1, None)
        if not self._open:
            return False
        self._open, self._restarted_after = False, self.count
        ended = replace(self.incidents[-1], closed=True, ended_generation=generation)
        self._change(-1, replace(ended, last_step=step, last_step_date=date))
        return True

    def reopen(self) -> None:
        """Opens the latest incident again if it has no outcome, because all workers are stopped after it.

        Whatever the ranks report while they are stopped belongs to it, even if they had come together for a moment.
        """
        last = self.incidents[-1] if self.incidents else None
        if self._open or last is None or last.outcome != UNDECIDED or last.ended_generation >= 0:
            return
        self._open = True
        self._change(-1, replace(last, next_iteration=-1, quorum_at=-1.0, members=[], stamps={}, closed=False))

    def stood_still(self, seconds: float) -> None:
        """Records how long the ranks were stalled before the latest incident, if its cause was detected late."""
        incident = self.incidents[-1]
        if incident.failures[0].detector in FOUND_LATE and incident.standstill != seconds:
            self.incidents[-1] = replace(incident, standstill=seconds)
            self._changed.add(incident.number)

    def exited(self, report: WorkerExited, ranks: int = 0) -> None:
        """Adds how a process of a job with so many ``ranks`` ended. Its loss may have been published before or not."""
        self._exits[report.incarnation] = report
        # Without its exit, the late loss of a rank would begin another incident.
        _bound(self._exits, max(KEPT, ranks))
        for position in self._latest():
            incident = self.incidents[position]
            if any(failure.incarnation == report.incarnation for failure in incident.failures):
                failures = sorted(map(self._with_exit, incident.failures), key=_precedence)
                culprit = failures[0].incarnation == report.incarnation
                tail = report.log_tail if culprit else incident.log_tail
                self._change(position, replace(incident, failures=failures, log_tail=tail))

    def started(self, report: WorkerStarted) -> None:
        """Adds the start of a replacement. It may be reported before or after the failure."""
        if not report.replaces:
            return
        self._starts[report.replaces] = report
        _bound(self._starts, KEPT)
        for position in self._latest():
            incident = self.incidents[position]
            if any(failure.incarnation == report.replaces for failure in incident.failures):
                started = {**incident.started, report.member: report.forked_at}
                self._change(position, replace(incident, started=started))
                return

    def timeline(self, report: Timeline, node: str = "") -> bool:
        """Adds the timeline of a worker on this node. False if it belongs to no known incident."""
        if report.whereabouts is not None:
            rank = report.whereabouts.rank
            known = self._whereabouts.setdefault(report.ended_iteration, {})
            known[rank] = report.whereabouts
            self._told_by[report.ended_iteration, rank] = (report.member, report.incarnation, node)
            while len(self._whereabouts) > RECENT:
                oldest = next(iter(self._whereabouts))
                for whereabouts in self._whereabouts.pop(oldest):
                    self._told_by.pop((oldest, whereabouts), None)
            # The analysis covers all ranks. With thousands of them, it is not repeated for each report.
            due = len(known) < EXPLAIN_INTERVAL or len(known) % EXPLAIN_INTERVAL == 0
            return due and self._explain(report.ended_iteration)
        for position in range(len(self.incidents) - 1, -1, -1):
            incident = self.incidents[position]
            if (
                incident.next_iteration == report.iteration
                and not report.plain_loop
                and incident.number > self.inherited
            ):
                self._stamp(position, incident, report.member, report.stamps)
                return True
        return False

    def first_timeline(self, now: float, report: Timeline, date: float = -1.0) -> Incident | None:
        """Adds the first timeline of a new process to the incident for which it was started, if no quorum ended that.

        Nothing compares the clocks of the hosts in such a restart. But a worker reports its first step at once, so the
        only time that is kept is that of the report, which is ``date`` in Unix time.

        Returns:
            The incident; None if there is none.
        """
        for position in self._latest() if report.stamps.state_source else ():
            incident = self.incidents[position]
            replaced_alone = report.plain_loop and incident.closed and report.member in incident.started
            if replaced_alone or incident.number == self._restarted_after:
                known = incident.stamps.get(report.member)
                if known is not None and (known.first_step >= 0 or not report.plain_loop):
                    return None  # of a later wrapped call, or of another rank that the same launcher has started
                has_stepped = report.stamps.first_step >= 0
                stamps = replace(report.stamps, **dict.fromkeys(MOMENTS, -1.0))
                stamps = replace(stamps, first_step=now) if has_stepped else stamps
                if has_stepped and 0 <= incident.last_step_date < date and not incident.longest_pause:
                    incident = replace(incident, longest_pause=date - incident.last_step_date)
                self._stamp(position, incident, report.member, stamps)
                return self.incidents[position]
        return None

    def recovered(self, iteration: int) -> Incident | None:
        """The incident before this iteration, if all ranks have made a step since."""
        found = next((incident for incident in reversed(self.incidents) if incident.next_iteration == iteration), None)
        if found is None or len(found.stamps) < len(found.members):
            return None
        # The next fault may come before the first step of a rank.
        return found if self.stepped(found) == len(found.stamps) else None

    def stepped(self, incident: Incident) -> int:
        """The number of ranks that have reported their first step after an incident."""
        return self._timelines_of(incident).stepped

    def _timelines_of(self, incident: Incident) -> _Timelines:
        return self._timelines if incident.stamps is self._timelines.stamps else _Timelines(incident.stamps)

    def _stamp(self, position: int, incident: Incident, member: str, stamps: Stamps) -> None:
        """Puts ``incident`` at this position, with the stamps of one more member."""
        self._timelines = self._timelines_of(incident)
        self._timelines.put(member, stamps)
        self.incidents[position] = replace(incident, stamps=self._timelines.stamps)
        self._changed.add(incident.number)
        self._stamped.add(incident.number)
        self.unstored_timelines += 1

    def _explain(self, iteration: int) -> bool:
        """Adds to the failure of a hang which ranks were waited for. False if there is no such incident.

        If the whole job hangs, the failure then names a rank that is waited for, and not the one that reported it.
        """
        known = self._whereabouts.get(iteration, {})
        for position in self._latest() if known else ():
            incident = self.incidents[position]
            if iteration < 0 and incident.number <= self._restarted_after:
                break
            ended = [failure for failure in incident.failures if failure.iteration == iteration]
            hangs = [failure for failure in ended if failure.cause.kind in ("hang", "stuck")]
            if hangs:
                awaited = blocking_ranks(known.values())
                failures = [
                    replace(self._blamed(failure, awaited), awaited=(), places=()) if failure in hangs else failure
                    for failure in incident.failures
                ]
                # Only the first hang gets the places: a rank that can't be interrupted is reported again, as lost.
                first = incident.failures.index(hangs[0])
                places = explain_hang(known, awaited)
                failures[first] = replace(failures[first], awaited=tuple(sorted(awaited)), places=places)
                self._change(position, replace(incident, failures=failures))
                return True
        return False

    def _blamed(self, failure: Failure, awaited: Collection[int]) -> Failure:
        """Returns ``failure``, reattributed to a rank that blocks the others if the whole job hangs."""
        found = [self._told_by[failure.iteration, rank] for rank in sorted(awaited)]
        if not hangs_with_its_job(failure) or not found or any(failure.member == member for member, _, _ in found):
            return failure
        member, incarnation, node = found[0]
        rank = int(member.rpartition("/")[2])
        return replace(failure, member=member, incarnation=incarnation, rank=rank, node=node or failure.node)

    def _latest(self) -> range:
        """Positions of the recent incidents, the latest first. Of the inherited ones, only the last is recent."""
        last = len(self.incidents) - 1
        return range(last, max(-1, last - min(RECENT, self.count - self.inherited + 1)), -1)

    def _continues(self, failure: Failure) -> bool:
        """Whether ``failure`` is the loss of a further rank on the node that was lost in the latest incident."""
        known = self.incidents[-1].failures if self.incidents else []
        same = any(other.cause.kind == failure.cause.kind == "node" and other.node == failure.node for other in known)
        return same and all(other.member != failure.member for other in known)

    def _is_known(self, failure: Failure) -> bool:
        """Whether the event is repeated, by a snapshot or after a restart of either daemon.

        A process is lost only once, even if a restarted lighthouse reports the loss in a later iteration. A job hangs
        only once in an iteration, whichever rank is named.
        """
        if failure.incarnation == UNKNOWN:
            # The member may be lost again and again, each time with another process.
            return any(
                (known.kind, known.member, known.incarnation) == (failure.kind, failure.member, UNKNOWN)
                and (known.published_at == failure.published_at or (self._open and incident is self.incidents[-1]))
                for incident in self.incidents[-RECENT:]
                for known in incident.failures
            )
        hangs = hangs_with_its_job(failure) and failure.iteration >= 0
        return any(
            (hangs and hangs_with_its_job(known) and known.iteration == failure.iteration)
            or (
                (known.kind, known.member, known.incarnation) == (failure.kind, failure.member, failure.incarnation)
                and (failure.kind == "lost" or known.iteration == failure.iteration)
            )
            for position in self._latest()
            for known in self.incidents[position].failures
        )

    def _change(self, position: int, incident: Incident) -> None:
        self.incidents[position] = incident
        self._note(incident.number)

    def _note(self, number: int) -> None:
        self._changed.add(number)
        self._unaccounted.add(number)

    def _with_exit(self, failure: Failure) -> Failure:
        report = self._exits.get(failure.incarnation)
        if report is None or failure.kind != "lost" or failure.cause.kind not in ("exit", "signal"):
            # If Seamark ended the process, the cause is Seamark's reason and not the signal.
            return failure
        return replace(failure, cause=exit_cause(report.status, report.log_tail, oom_kill=report.oom_kill))


def _way(failure: Failure) -> tuple[int, str, str]:
    """Returns a signature for recognizing repeated faults. For a job-wide hang, it uses the location of the hang."""
    if hangs_with_its_job(failure) and failure.places:
        return failure.rank, failure.kind, failure.places[0].text
    first_line = failure.cause.text.partition("\n")[0]
    return failure.rank, failure.kind, _NUMBERS.sub("", first_line)


def _bound(reports: OrderedDict[str, Any], most: int) -> None:
    while len(reports) > most:
        reports.popitem(last=False)


def _is_one_too_many(incident: Incident, failure: Failure) -> bool:
    """Whether ``failure`` is an exit that can't be the root cause of an incident which has many failures already."""
    if len(incident.failures) < MOST_FAILURES or failure.cause.kind not in ("exit", "signal"):
        return False
    return _precedence(failure) >= _precedence(incident.failures[0])


def _precedence(failure: Failure) -> tuple[int, float]:
    """Sorts the root cause first: losses, then a rank's own faults, then errors about a lost peer; each by time.

    A lost or cut off node that was found late comes before all of them, because they may have followed from it.
    """
    rank = 2 if follows_from_peer(failure.cause) else 0 if failure.kind == "lost" else 1
    return -1 if failure.detector in (*FOUND_LATE, CUT_OFF) else rank, failure.detected_at
