"""Keeps the accounts of all jobs: what their ranks do at each moment, and what their faults cost.

The book looks at a job after each message about it, and each second. This takes the same microseconds for a job with
ten thousand ranks. ``accounting.py`` counts the time. The shell stores what ``take_unsaved`` returns.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Container, Mapping

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from seamark.protocol.messages import (
    FaultCost,
    Incident,
    JobProgress,
    JobTime,
    LeaseShard,
    Message,
    Timeline,
    WorkerStarted,
)
from seamark.shortening import shortened
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.model.accounting import Day, Doing, TimeSheet, described, is_fault, stood_still
from seamarkd.coordinator.model.job import Job

log = logging.getLogger(__name__)

SAVE_INTERVAL = 60.0
"""Seconds after which all running jobs are stored again. A fault or the end of a job is stored at once."""
SINGLE_FAULTS = 1_000
"""Faults of a run that have a record each. Later ones share the record of an equal fault, if there was one lately."""
LATEST = 8
"""The latest faults of a job whose records may still change."""
STALE = 3.0
"""Seconds after a restart in which reported steps may be from before. The ranks also tell their first step."""
PACER_SILENT = 5.0
"""Seconds after which another rank tells the pace of a job."""
LONGEST_RECOVERY = 600.0
"""Seconds after a fault. Ranks that then still have made no step do something without steps, such as an evaluation."""
LONGEST_GAP = 86_400.0
"""Seconds without a coordinator that count after a boot of its host. Only Unix time tells them, and it may be wrong."""
OPEN = "open/"
"""Before the name of a job in the key of its running account. All other keys begin with a digit."""


class JobBook(Struct):
    """The account of one run of a job.

    Attributes:
        boot: the boot whose monotonic clock ``sheet`` uses.
        began: the job has had workers.
        stepped: it has made a step.
        interrupted: its ranks were interrupted, and have not made a step since.
        still: rank-seconds between the last step and this interruption.
        step_iteration: the latest iteration in which a rank has made a step.
        incidents: the number of the latest incident that was looked at.
        latest: by number of the incident, the key of its record.
        records: the latest records of faults, by key.
        charged: the key of the fault that causes the present costs; empty for none.
        pacer: a rank whose steps are counted.
        steps: how many steps it has made, and at which time (``paced_at``).
        pace: seconds for each step.
        checkpoint: the number of the latest checkpoint; ``saved_steps`` are the pacer's steps before it.
        repeated: steps between the latest checkpoint and the latest interruption; -1 if unknown.
        saving: the seconds in which a member has saved checkpoints. Only one counts if the others wait for it.
        unheard: productive rank-seconds that passed without a coordinator, until a rank is heard again.
        apart: independent ranks that recover, with the incarnation that was lost.
    """

    job: str
    user: str
    run: str
    sheet: TimeSheet
    boot: str = ""
    began: bool = False
    stepped: bool = False
    interrupted: bool = False
    still: float = 0.0
    step_iteration: int = -1
    incidents: int = 0
    latest: dict[int, str] = field(default_factory=dict)
    records: dict[str, FaultCost] = field(default_factory=dict)
    charged: str = ""
    pacer: str = ""
    steps: int = 0
    paced_at: float = -1e9
    pace: float = 0.0
    checkpoint: int = 0
    saved_steps: int = 0
    repeated: int = -1
    saving: dict[str, float] = field(default_factory=dict)
    unheard: float = 0.0
    apart: dict[str, str] = field(default_factory=dict)


class AccountBook:
    """The accounts of all jobs that run.

    Attributes:
        unix_offset: Unix time minus the time that the methods get.
        boot: identifies the boot of this host; the monotonic clock starts again with each.
    """

    def __init__(self) -> None:
        self.unix_offset = 0.0
        self.boot = ""
        self._books: dict[str, JobBook] = {}
        self._kept: dict[str, JobBook] = {}
        """Accounts of an earlier coordinator whose jobs were not seen yet."""
        self._unsaved: dict[str, bytes | None] = {}
        self._urgent: set[str] = set()
        self._saved_at = -math.inf
        self._complained_at = -math.inf

    # --- what happens ----------------------------------------------------------------------------------------

    def look(self, now: float, job: Job, message: Message | None = None) -> None:
        """Takes the present state of a job, after this message about it.

        An error is logged: it must not cost the effects of the message.
        """
        try:
            self._look(now, job, message)
        except Exception:
            self._complain(now, job.spec.name)

    def _complain(self, now: float, job: str) -> None:
        """Logs the present exception. It may come with each message, so one a minute is enough."""
        if now - self._complained_at >= SAVE_INTERVAL:
            self._complained_at = now
            log.exception("seamark report may show wrong times and costs for job %s", job)

    def _look(self, now: float, job: Job, message: Message | None) -> None:
        book = self._books.get(job.spec.name)
        if book is None or book.run != _run(job):
            if book is not None:
                self._close(book)
            book = self._open(now, job)
            if book is None:
                return
        if isinstance(message, JobProgress) and _is_no_news(now, book, message):
            return
        book.sheet.advance(now, now + self.unix_offset)
        match message:
            case Timeline(whereabouts=None):
                if message.stamps.first_step >= 0:
                    self._first_step(job, book, message.iteration, message.stamps.repeated_steps)
            case JobProgress():
                self._progress(now, job, book, message)
            case LeaseShard() if job.spec.independent:
                self._works(job, book, message.member)
                self._first_step(job, book, job.iteration, -1)
            case WorkerStarted() if not book.stepped:
                self._works(job, book, message.member)
            case _:
                pass
        for incident in job.incidents.take_news():
            self._incident(now, job, book, incident)
        if job.state in ENDED:
            self._close(book)
            return
        if job.state != "PENDING":
            book.began = True
        if book.began and job.state in ("PENDING", "RESTARTING") and not book.interrupted:
            # If this is because of a fault, its incident follows, and gets the costs.
            self._interrupt(now, job, book, "")
        book.sheet.change(doing(job, book))

    def tick(self, now: float, jobs: Mapping[str, Job]) -> None:
        """Looks at all jobs."""
        for job in jobs.values():
            if job.state not in ENDED or job.spec.name in self._books or job.spec.name in self._kept:
                self.look(now, job)

    def _first_step(self, job: Job, book: JobBook, iteration: int, repeated: int) -> None:
        """A rank has made its first step since the start or a fault."""
        unanswered = job.incidents.unanswered if job.wrapped else -2
        if iteration <= unanswered or iteration < job.iteration:
            return  # of an iteration that a fault has ended
        book.step_iteration = max(book.step_iteration, iteration)
        book.unheard = 0.0
        if book.stepped and not book.interrupted:
            return
        book.sheet.clear_up("recovering" if book.stepped else "starting")
        again, book.stepped, book.interrupted = book.interrupted, True, False
        if not again:
            return
        steps = repeated if repeated >= 0 else book.repeated
        book.sheet.to_repeat = max(0, steps) * book.pace * max(1, len(job.slots))
        book.saved_steps = book.steps
        self._charge(book)
        if book.charged in book.records:
            book.records[book.charged] = replace(book.records[book.charged], steps=steps)
            self._urgent.add(book.job)

    def _progress(self, now: float, job: Job, book: JobBook, report: JobProgress) -> None:
        for member, seconds in report.saving.items():
            self._saved(job, book, member, seconds)
        for member in [one for one in book.apart if report.step.get(one, 0) > 0]:
            self._works(job, book, member)
        self._count_steps(now, job, book, report)
        checkpoint = max(report.checkpoint.values(), default=0)
        if checkpoint > book.checkpoint:
            book.checkpoint, book.saved_steps = checkpoint, book.steps

    def _count_steps(self, now: float, job: Job, book: JobBook, report: JobProgress) -> None:
        steps = report.step.get(book.pacer, -1)
        if steps < 0:
            if not report.step or now - book.paced_at < PACER_SILENT:
                return
            since_saved = book.steps - book.saved_steps
            book.pacer, steps = max(report.step.items(), key=lambda one: one[1])
            book.steps, book.saved_steps, book.paced_at = steps, max(0, steps - since_saved), now
        if steps < book.steps:  # a new process
            book.steps = book.saved_steps = 0
        if steps > book.steps:
            made, passed = steps - book.steps, now - book.paced_at
            if passed > 0 and book.steps and not book.interrupted:
                book.pace = passed / made if not book.pace else 0.8 * book.pace + 0.2 * passed / made
            book.steps, book.paced_at = steps, now
            if job.state == "RUNNING" and (not job.wrapped or now - job.iteration_started_at > STALE):
                self._first_step(job, book, job.iteration, -1)

    def _saved(self, job: Job, book: JobBook, member: str, seconds: float) -> None:
        """A rank has saved checkpoints for so many seconds since its start. The others wait for it."""
        if not job.spec.independent and book.saving and member not in book.saving:
            if next(iter(book.saving)) in job.processes:
                return
            book.saving.clear()
        known = book.saving.get(member, 0.0)
        ranks = 1 if job.spec.independent else max(1, len(job.slots))
        book.sheet.move((seconds - known if seconds >= known else seconds) * ranks, "checkpointing")
        book.saving[member] = seconds

    def _works(self, job: Job, book: JobBook, member: str) -> None:
        """A rank has got a shard or made a step, or runs, if the job has neither. If it failed alone, it is back."""
        process = job.processes.get(member)
        if process is not None and book.apart.get(member, process.incarnation) != process.incarnation:
            del book.apart[member]
            self._urgent.add(book.job)

    def _incident(self, now: float, job: Job, book: JobBook, incident: Incident) -> None:
        root = incident.failures[0]
        if incident.number <= book.incidents:
            key = book.latest.get(incident.number, "")
            if key in book.records and (new := described(book.records[key], job, root)) != book.records[key]:
                book.records[key] = new
                self._urgent.add(book.job)
            return
        book.incidents = incident.number
        key = self._record(now, job, book, incident) if is_fault(incident) else ""
        if job.spec.independent and not job.wrapped:
            self._charge(book)
            book.charged = key
            book.apart[root.member] = root.incarnation
            return
        self._interrupt(now, job, book, key)
        book.sheet.move(min(book.still, stood_still(root) * len(job.slots)), "recovering")
        book.still = 0.0

    def _record(self, now: float, job: Job, book: JobBook, incident: Incident) -> str:
        """Adds the fault, and returns the key of its record."""
        at = now + self.unix_offset
        fault = described(FaultCost(book.job, book.user, book.run, at, ""), job, incident.failures[0])
        key = f"{_moment(at)}/f/{book.run}/{incident.number}"
        if incident.number > SINGLE_FAULTS:
            equal = (one for one, old in book.records.items() if (old.cause, old.host) == (fault.cause, fault.host))
            key = next(equal, key)
        if key in book.records:
            known = book.records.pop(key)
            fault = replace(known, count=known.count + 1)
        book.records[key] = fault
        book.latest[incident.number] = key
        while len(book.records) > LATEST:
            gone = next(iter(book.records))
            self._unsaved[gone] = to_json(book.records.pop(gone))
        book.latest = {number: one for number, one in book.latest.items() if one in book.records}
        self._urgent.add(book.job)
        return key

    def _interrupt(self, now: float, job: Job, book: JobBook, fault: str) -> None:
        """The ranks stop computing. The costs from now on are those of this fault; an empty text if there is none."""
        if book.stepped:
            self._without_step(book)
        if book.charged or not book.interrupted:
            self._charge(book)
        book.charged = fault
        # The ranks may have been lost long ago, when no coordinator ran.
        book.sheet.move(book.unheard, "recovering")
        book.unheard = 0.0
        if not book.interrupted:
            book.repeated = max(0, book.steps - book.saved_steps) if book.checkpoint else -1
            book.still = (now - job.last_step_at) * len(job.slots) if job.last_step_at > 0 else 0.0
        book.interrupted = True
        book.sheet.to_repeat = 0.0

    def _without_step(self, book: JobBook) -> None:
        """The unclear time ends, and no rank has made a step in it."""
        sheet = book.sheet
        unclear = sum(day.seconds.get("unclear", 0.0) for day in sheet.days)
        sheet.clear_up("productive")
        if book.stepped and unclear:
            sheet.move(min(unclear, LONGEST_RECOVERY * sheet.days[-1].ranks), "recovering")

    def _charge(self, book: JobBook) -> None:
        """Adds the costs since the last call to the record of their fault."""
        cost = book.sheet.take_cost()
        if cost and book.charged in book.records:
            record = book.records[book.charged]
            book.records[book.charged] = replace(record, rank_seconds=record.rank_seconds + cost)

    # --- begin and end of an account -------------------------------------------------------------------------

    def _open(self, now: float, job: Job) -> JobBook | None:
        """The account of a job that is new, or whose last coordinator has ended. None if the job has ended too."""
        name, unix = job.spec.name, now + self.unix_offset
        book = self._kept.pop(name, None)
        if book is not None and book.run == _run(job):
            self._resume(now, job, book)
        elif job.state in ENDED:
            if book is not None:
                self._unsaved[OPEN + name] = None
            return None
        else:
            env = job.spec.env
            user = shortened(job.user or job.submitter or env.get("USER") or env.get("LOGNAME") or "", 200)
            # Accounts of a job that runs already begin now: an older release has started it, or its account was lost.
            is_new = job.generation < 0 or (job.generation == 0 and job.state == "STARTING")
            waited = now - job.submitted_at if is_new else 0.0
            book = JobBook(name, user, _run(job), TimeSheet(now - waited, unix - waited), incidents=job.incidents.count)
        book.boot = self.boot
        self._books[name] = book
        self._urgent.add(name)
        return book

    def _resume(self, now: float, job: Job, book: JobBook) -> None:
        """Counts the time without a coordinator. The ranks did the same as before, until the contrary is known."""
        sheet, unix, fault = book.sheet, now + self.unix_offset, ""
        same_clock = book.boot == self.boot and sheet.at <= now
        sheet.at = sheet.at if same_clock else now - min(LONGEST_GAP, max(0.0, unix - sheet.unix))
        for incident in [one for one in job.incidents.incidents if one.number > book.incidents]:
            # The last coordinator has stored the incident, and was killed before it stored the account.
            book.incidents = incident.number
            fault = self._record(sheet.at, job, book, incident) if is_fault(incident) else ""
        if job.state in ENDED:
            # It ended before the last coordinator did.
            now = job.ended_at if same_clock and sheet.at <= job.ended_at <= now else sheet.at
        book.unheard = (now - sheet.at) * sheet.doing.get("productive", 0)
        sheet.advance(now, now + self.unix_offset)
        book.steps, book.paced_at = 0, now  # the pace is measured from the next report on
        if job.state in ENDED:
            sheet.change({})
        elif fault and (job.state != "RUNNING" or (job.wrapped and job.incidents.unanswered > -2)):
            self._interrupt(now, job, book, fault)

    def _close(self, book: JobBook) -> None:
        """The job has ended."""
        self._without_step(book)
        self._write(book)
        self._unsaved[OPEN + book.job] = None
        self._books.pop(book.job, None)
        self._urgent.add(book.job)

    # --- the database ----------------------------------------------------------------------------------------

    def restore(self, records: Mapping[str, bytes], jobs: Container[str]) -> None:
        """Takes the running accounts of the last coordinator. Those of a newer release are left out.

        Accounts of jobs that are not among ``jobs`` are deleted.
        """
        for key, record in records.items():
            if key.removeprefix(OPEN) not in jobs:
                self._unsaved[key] = None
                continue
            try:
                book = from_json(record, JobBook)
            except msgspec.DecodeError:
                continue
            self._kept[book.job] = book

    def is_due(self, now: float) -> bool:
        """Whether records should be stored now."""
        return bool(self._urgent) or (bool(self._books or self._unsaved) and now - self._saved_at >= SAVE_INTERVAL)

    def take_unsaved(self, now: float, *, all_jobs: bool = False) -> dict[str, bytes | None]:
        """By key, the records to store; None for one to delete. ``all_jobs``: also of jobs that are not due."""
        everything = all_jobs or now - self._saved_at >= SAVE_INTERVAL
        if everything:
            self._saved_at = now
        for name in list(self._books) if everything else self._urgent & self._books.keys():
            book = self._books[name]
            try:
                book.sheet.advance(now, now + self.unix_offset)
                self._write(book)
                book.sheet.forget_days()
                self._unsaved[OPEN + name] = to_json(book)
            except Exception:
                self._complain(now, name)
        self._urgent.clear()
        unsaved, self._unsaved = self._unsaved, {}
        return unsaved

    def not_saved(self, records: Mapping[str, bytes | None]) -> None:
        """The database did not take these records: a later call of ``take_unsaved`` returns them again."""
        self._unsaved = {**records, **self._unsaved}

    def _write(self, book: JobBook) -> None:
        self._charge(book)
        self._unsaved |= {key: to_json(record) for key, record in book.records.items()}
        for day in book.sheet.days:
            self._unsaved[f"{_moment(day.began)}/t/{book.run}/{day.number}"] = to_json(_job_time(book, day))


def _is_no_news(now: float, book: JobBook, report: JobProgress) -> bool:
    """Whether a report changes nothing. Of a thousand nodes, only that of the pacer has news in most seconds."""
    return (
        book.pacer not in report.step
        and now - book.paced_at < PACER_SILENT
        and not report.saving
        and not book.apart
        and max(report.checkpoint.values(), default=0) <= book.checkpoint
    )


def doing(job: Job, book: JobBook) -> dict[Doing, int]:
    """What the ranks of a job do now, and how many of them."""
    width = max(1, job.most_ranks, len(job.slots))
    stands: Doing = "blocked" if book.charged else "waiting"
    if job.state == "PENDING":
        return {stands: width} if book.began else {"queued": 1}
    if job.state == "STOPPING":
        return {"waiting": width}
    if job.state != "RUNNING":
        return {"recovering" if book.interrupted else "starting": width}
    if len(job.slots) < job.spec.min_ranks and not job.finished:
        return {stands: width}
    idle = min(width, width - len(job.slots) + len(job.finished) + len(job.failed) + len(job.discarded))
    apart = min(width - idle, len(book.apart))
    if book.interrupted and job.wrapped and job.incidents.unanswered >= book.step_iteration:
        main: Doing = "recovering"
    else:
        main = "productive" if book.stepped and not book.interrupted else "unclear"
    if main == "recovering":
        return {main: width - idle, "waiting": idle}
    return {main: width - idle - apart, "recovering": apart, "waiting": idle}


def _job_time(book: JobBook, day: Day) -> JobTime:
    spent = day.seconds
    return JobTime(
        job=book.job,
        user=book.user,
        run=book.run,
        day=day.began,
        ranks=day.ranks,
        queued=spent.get("queued", 0.0),
        productive=spent.get("productive", 0.0) + spent.get("unclear", 0.0),
        starting=spent.get("starting", 0.0),
        checkpointing=spent.get("checkpointing", 0.0),
        repeating=spent.get("repeating", 0.0),
        recovering=spent.get("recovering", 0.0),
        waiting=spent.get("waiting", 0.0),
    )


def _run(job: Job) -> str:
    return job.submission or job.spec.name


def _moment(unix: float) -> str:
    """A Unix time in a key: keys are sorted by time."""
    return f"{int(unix):012d}"
