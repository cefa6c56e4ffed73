"""Keeps the accounts of all jobs: what their ranks do at each moment, and what their faults cost.

It looks at a job after each message about it, and each second. This takes the same microseconds for a job with ten
thousand ranks. ``accounting.py`` counts the time. The shell stores what ``take_unsaved`` returns.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Container, Mapping

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.shortening import shortened
from seamark._protocol.messages import (
    DIFFERS,
    FaultCost,
    Incident,
    JobProgress,
    JobTime,
    LeaseShard,
    Message,
    Stamps,
    Timeline,
    WorkerStarted,
)
from seamarkd.common.detectors import is_planned
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import from_json, to_json
from seamarkd.common.timeline import repeated_steps
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.training.accounting import (
    LONGEST_SILENCE,
    Day,
    Doing,
    Outage,
    Standstill,
    TimeSheet,
    described,
    with_outcome,
)

log = logging.getLogger(__name__)

SAVE_INTERVAL = 60.0
"""Seconds after which all running jobs are stored again. A fault or the end of a job is stored at once."""
STEPS_INTERVAL, STEPS_A_SECOND = 2.0, 50
"""Minimum seconds between writes of the jobs' last steps, and the maximum number of jobs written per second.

After a power cut, nothing else shows how many steps were lost, and since when.
"""
SINGLE_FAULTS = 1_000
"""Number of faults per run that get their own record. Later faults share the record of a recent equal fault, if any."""
LATEST = 8
"""Number of a job's latest fault records that may still change."""
STALE = 3.0
"""Seconds after a restart during which reported steps may predate it. Ranks report their first step separately."""
PACER_SILENT = 5.0
"""Seconds without a step from the reference rank after which another rank is used to measure the step time."""
LONGEST_RECOVERY = 600.0
"""Maximum seconds after a fault that count as recovery if no step follows.

Beyond that, the ranks are assumed to do work without steps, such as an evaluation.
"""
LONGEST_GAP = 86_400.0
"""Maximum seconds of coordinator downtime that are accounted after a reboot.

Only Unix time can measure the gap, and it may be wrong.
"""
OPEN = "open/"
"""Key prefix of a running job's account, followed by the job's name. All other keys start with a digit."""


class JobAccount(Struct):
    """The account of one run of a job.

    Attributes:
        boot: the boot whose monotonic clock ``sheet`` uses.
        began: the job has had workers.
        stepped: it has made a step.
        interrupted: its ranks were interrupted, and have not made a step since.
        standstill: the time before this interruption, while its cost may still change.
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
        outage: the time before this coordinator began.
        apart: independent ranks that recover, with the incarnation that was lost.
        last_step, last_step_date: a training job's last step and its Unix time; a step does not save the job's record.
        checks: the number of the latest verdict that was counted.
    """

    job: str
    user: str
    run: str
    sheet: TimeSheet
    boot: str = ""
    began: bool = False
    stepped: bool = False
    interrupted: bool = False
    standstill: Standstill | None = None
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
    outage: Outage | None = None
    apart: dict[str, str] = field(default_factory=dict)
    last_step: int = 0
    last_step_date: float = -1.0
    checks: int = 0


class Accounts:
    """The accounts of all jobs that run.

    Attributes:
        unix_offset: the offset that converts the ``now`` arguments to Unix time.
        boot: identifies the boot of this host; the monotonic clock starts again with each.
    """

    def __init__(self) -> None:
        self.unix_offset = 0.0
        self.boot = ""
        self._open_accounts: dict[str, JobAccount] = {}
        self._kept: dict[str, JobAccount] = {}
        """Accounts of an earlier coordinator whose jobs were not seen yet."""
        self._unsaved: dict[str, bytes | None] = {}
        self._urgent: set[str] = set()
        self._stepped: set[str] = set()
        """Jobs whose last step is not stored yet."""
        self._saved_at = self._steps_saved_at = -math.inf
        self._complained_at = -math.inf

    # --- what happens ----------------------------------------------------------------------------------------

    def look(self, now: float, job: Job, message: Message | None = None) -> None:
        """Updates a job's account from its current state, after ``message`` was handled.

        Exceptions are logged and not raised, so that the message's effects are not lost.
        """
        try:
            self._look(now, job, message)
        except Exception:
            self._complain(now, job.spec.name)

    def _complain(self, now: float, job: str) -> None:
        """Logs the current exception at most once a minute, because it may recur with every message."""
        if now - self._complained_at >= SAVE_INTERVAL:
            self._complained_at = now
            log.exception("seamark report may show wrong times and costs for job %s", job)

    def _look(self, now: float, job: Job, message: Message | None) -> None:
        account = self._open_accounts.get(job.spec.name)
        if account is None or account.run != _run(job):
            if account is not None:
                self._close(account)
            account = self._open(now, job)
            if account is None:
                return
        if job.saves.trainings and job.steps.last_date > account.last_step_date:
            account.last_step, account.last_step_date = job.steps.last, job.steps.last_date
            self._stepped.add(account.job)
        if isinstance(message, JobProgress) and _changes_nothing(now, account, message):
            return
        account.sheet.advance(now, now + self.unix_offset)
        match message:
            case Timeline(whereabouts=None):
                if message.stamps.first_step >= 0:
                    iteration = job.iteration if message.plain_loop else message.iteration
                    # Only the first report after an interruption needs this, and it may look at all ranks.
                    repeated = _repeated(job, message.stamps) if account.interrupted else -1
                    self._first_step(job, account, iteration, repeated)
            case JobProgress():
                self._progress(now, job, account, message)
            case LeaseShard() if job.spec.independent:
                self._works(job, account, message.member)
                self._first_step(job, account, job.iteration, -1)
            case WorkerStarted() if not account.stepped:
                self._works(job, account, message.member)
            case _:
                pass
        for incident in job.incidents.take_unaccounted():
            self._incident(now, job, account, incident)
        self._count_verdicts(job, account)
        if job.state != "PENDING":
            account.began = True
        if account.began and job.state in ("PENDING", "RESTARTING") and not account.interrupted:
            # If this is because of a fault, its incident follows, and gets the costs.
            self._interrupt(now, job, account, "")
        _count_standstill(job, account)
        if job.state in ENDED:
            self._close(account)
        else:
            account.sheet.change(doing(job, account))

    def tick(self, now: float, jobs: Mapping[str, Job]) -> None:
        """Updates the accounts of all jobs."""
        for job in jobs.values():
            if job.state not in ENDED or job.spec.name in self._open_accounts or job.spec.name in self._kept:
                self.look(now, job)

    def _first_step(self, job: Job, account: JobAccount, iteration: int, repeated: int) -> None:
        """Ends the start or recovery period when a rank completes its first step."""
        unanswered = job.incidents.unanswered if job.script.wrapped else -2
        if iteration <= unanswered or iteration < job.iteration:
            return  # of an iteration that a fault has ended
        if job.script.tracked and not (job.script.wrapped or job.spec.independent) and job.incidents.unanswered > -2:
            return  # of processes that a fault has ended
        account.step_iteration = max(account.step_iteration, iteration)
        account.standstill = None
        if account.outage is not None:
            account.outage.last_step_at = None
        if account.stepped and not account.interrupted:
            return
        # If this coordinator is lost, the next one has to know that the ranks computed.
        self._urgent.add(account.job)
        account.sheet.clear_up("recovering" if account.stepped else "starting")
        again, account.stepped, account.interrupted = account.interrupted, True, False
        if not again:
            return
        steps = repeated if repeated >= 0 else account.repeated
        account.sheet.to_repeat = max(0, steps) * account.pace * max(1, len(job.slots))
        account.saved_steps = account.steps
        self._charge(account)
        if account.charged in account.records:
            known = account.records[account.charged]
            account.records[account.charged] = replace(
                known, steps=known.steps if known.state_source and known.steps >= 0 else steps
            )

    def _progress(self, now: float, job: Job, account: JobAccount, report: JobProgress) -> None:
        if report.stepped_ago >= 0 and (outage := account.outage) is not None and now <= outage.ends:
            outage.last_step_at = max(outage.began, now - report.stepped_ago)
        for member, seconds in report.saving.items():
            self._saved(job, account, member, seconds)
        for member in [member for member in account.apart if report.step.get(member, 0) > 0]:
            self._works(job, account, member)
        self._count_steps(now, job, account, report)
        checkpoint = max(report.checkpoint.values(), default=0)
        if checkpoint > account.checkpoint:
            account.checkpoint, account.saved_steps = checkpoint, account.steps

    def _count_steps(self, now: float, job: Job, account: JobAccount, report: JobProgress) -> None:
        steps = report.step.get(account.pacer, -1)
        if steps < 0:
            if not report.step or now - account.paced_at < PACER_SILENT:
                return
            since_saved = account.steps - account.saved_steps
            account.pacer, steps = max(report.step.items(), key=lambda item: item[1])
            account.steps, account.saved_steps, account.paced_at = steps, max(0, steps - since_saved), now
        if steps < account.steps:  # a new process
            account.steps = account.saved_steps = 0
        if steps > account.steps:
            made, passed = steps - account.steps, now - account.paced_at
            if passed > 0 and account.steps and not account.interrupted:
                account.pace = passed / made if not account.pace else 0.8 * account.pace + 0.2 * passed / made
            account.steps, account.paced_at = steps, now
            if job.state == "RUNNING" and (not job.script.wrapped or now - job.restart.iteration_started_at > STALE):
                self._first_step(job, account, job.iteration, -1)

    def _saved(self, job: Job, account: JobAccount, member: str, seconds: float) -> None:
        """Accounts a rank's checkpointing time.

        ``seconds`` is its total since it started. Unless ranks are independent, the others are counted as waiting for
        it.
        """
        if not job.spec.independent and account.saving and member not in account.saving:
            if next(iter(account.saving)) in job.processes:
                return
            account.saving.clear()
        known = account.saving.get(member, 0.0)
        ranks = 1 if job.spec.independent else max(1, len(job.slots))
        account.sheet.move((seconds - known if seconds >= known else seconds) * ranks, "checkpointing")
        account.saving[member] = seconds

    def _works(self, job: Job, account: JobAccount, member: str) -> None:
        """Marks an independent rank as recovered once its replacement is working.

        That means it has leased a shard or made a step or, in a job with neither, has started.
        """
        process = job.processes.get(member)
        if process is not None and account.apart.get(member, process.incarnation) != process.incarnation:
            del account.apart[member]
            self._urgent.add(account.job)

    def _incident(self, now: float, job: Job, account: JobAccount, incident: Incident) -> None:
        root = incident.failures[0]
        if incident.number <= account.incidents:
            key = account.latest.get(incident.number, "")
            known = account.records.get(key)
            if known is not None and (new := with_outcome(described(known, job, root), job, incident)) != known:
                account.records[key] = new
                self._urgent.add(account.job)
                self._count_unseen_pause(now, job, account, key)
            return
        account.incidents = incident.number
        key = self._record(now, job, account, incident)
        if job.spec.independent and not job.script.wrapped:
            self._charge(account)
            account.charged = key
            account.apart[root.member] = root.incarnation
            return
        self._interrupt(now, job, account, key)

    def _count_verdicts(self, job: Job, account: JobAccount) -> None:
        """Counts the job's new verdicts, and adds each to the record of its fault, unless that has a difference."""
        for check in job.checks.kept:
            if check.number > account.checks and check.incident >= job.incidents.inherited:
                account.checks, key = check.number, account.latest.get(check.incident, "")
                account.sheet.count_verdict(check.verdict.outcome)
                if key in account.records and account.records[key].verdict != DIFFERS:
                    account.records[key] = replace(account.records[key], verdict=check.verdict.outcome)
                self._urgent.add(account.job)

    def _count_unseen_pause(self, now: float, job: Job, account: JobAccount, key: str) -> None:
        """Reclassifies a pause that began before this coordinator started from productive to recovering.

        The ranks report its length.
        """
        seconds, outage = account.records[key].pause, account.outage
        if outage is None or key != account.charged or not seconds or now - seconds > outage.ends - LONGEST_SILENCE:
            return
        self._charge(account)
        since = now + self.unix_offset - seconds - STALE
        counted = sum(record.rank_seconds for record in account.records.values() if record.at >= since)
        account.sheet.move(max(0.0, (seconds - account.pace) * len(job.slots) - counted), "recovering")

    def _record(self, now: float, job: Job, account: JobAccount, incident: Incident) -> str:
        """Adds the fault or other restart, and returns the key of its record."""
        at = now + self.unix_offset
        fault = described(FaultCost(account.job, account.user, account.run, at, ""), job, incident.failures[0])
        key = f"{_moment(at)}/f/{account.run}/{incident.number}"
        if incident.number > SINGLE_FAULTS:
            equal = (
                earlier
                for earlier, old in account.records.items()
                if (old.cause, old.host) == (fault.cause, fault.host)
            )
            key = next(equal, key)
        if key in account.records:
            known = account.records.pop(key)
            fault = replace(known, count=known.count + 1)
        account.records[key] = fault
        account.latest[incident.number] = key
        while len(account.records) > LATEST:
            gone = next(iter(account.records))
            self._unsaved[gone] = to_json(account.records.pop(gone))
        account.latest = {number: kept for number, kept in account.latest.items() if kept in account.records}
        self._urgent.add(account.job)
        return key

    def _interrupt(self, now: float, job: Job, account: JobAccount, fault: str) -> None:
        """Marks the ranks as interrupted, and charges further costs to the record with the key ``fault``, if any."""
        if account.stepped:
            self._without_step(account)
        if account.charged or not account.interrupted:
            self._charge(account)
        if account.interrupted and account.charged:
            account.standstill = None  # it belongs to the earlier fault
        account.charged = fault
        if not account.interrupted:
            account.repeated = max(0, account.steps - account.saved_steps) if account.checkpoint else -1
            since_step = now - job.steps.last_at if job.steps.last_at > 0 else 0.0
            account.standstill = Standstill(now, account.sheet.last_productive, since_step)
        account.interrupted = True
        account.sheet.to_repeat = 0.0

    def _without_step(self, account: JobAccount) -> None:
        """Classifies a period of ``unclear`` time that ended without any step."""
        sheet = account.sheet
        unclear = sum(day.seconds.get("unclear", 0.0) for day in sheet.days)
        sheet.clear_up("productive")
        if account.stepped and unclear:
            sheet.move(min(unclear, LONGEST_RECOVERY * sheet.days[-1].ranks), "recovering")

    def _charge(self, account: JobAccount) -> None:
        """Adds the costs since the last call to the record of their fault."""
        cost = account.sheet.take_cost()
        if cost and account.charged in account.records:
            record = account.records[account.charged]
            account.records[account.charged] = replace(record, rank_seconds=record.rank_seconds + cost)

    # --- begin and end of an account -------------------------------------------------------------------------

    def _open(self, now: float, job: Job) -> JobAccount | None:
        """Opens the account of a new job, or resumes that of the previous coordinator.

        Returns None for an ended job that has no account to resume.
        """
        name, unix = job.spec.name, now + self.unix_offset
        account = self._kept.pop(name, None)
        if account is not None and account.run == _run(job):
            self._resume(now, job, account)
        elif job.state in ENDED:
            if account is not None:
                self._unsaved[OPEN + name] = None
            return None
        else:
            env = job.spec.env
            user = shortened(
                job.origin.user or job.origin.submitter or env.get("USER") or env.get("LOGNAME") or "", 200
            )
            # If a job runs already, its account was lost, and the new one begins now.
            is_new = job.generation < 0 or (job.generation == 0 and job.state == "STARTING")
            waited = now - job.origin.submitted_at if is_new else 0.0
            account = JobAccount(
                name, user, _run(job), TimeSheet(now - waited, unix - waited), incidents=job.incidents.count
            )
        account.boot = self.boot
        self._open_accounts[name] = account
        self._urgent.add(name)
        return account

    def _resume(self, now: float, job: Job, account: JobAccount) -> None:
        """Accounts the coordinator's downtime, assuming until shown otherwise that the ranks kept doing the same."""
        sheet, unix, fault = account.sheet, now + self.unix_offset, ""
        same_clock = account.boot == self.boot and sheet.at <= now
        sheet.at = sheet.at if same_clock else now - min(LONGEST_GAP, max(0.0, unix - sheet.unix))
        for incident in [incident for incident in job.incidents.incidents if incident.number > account.incidents]:
            # The last coordinator has stored the incident, and was killed before it stored the account.
            account.incidents = incident.number
            fault = self._record(sheet.at, job, account, incident)
        if job.state in ENDED:
            # It ended before the last coordinator did.
            now = job.ending.at if same_clock and sheet.at <= job.ending.at <= now else sheet.at
        if account.last_step_date > job.steps.last_date:
            job.steps.last, job.steps.last_date = account.last_step, account.last_step_date
        account.outage = Outage(sheet.at, now + LONGEST_SILENCE, sheet.at) if "productive" in sheet.doing else None
        account.standstill = None
        sheet.advance(now, now + self.unix_offset)
        account.steps, account.paced_at = 0, now  # the pace is measured from the next report on
        if job.state in ENDED:
            sheet.change({})
        elif fault and (job.state != "RUNNING" or (job.script.wrapped and job.incidents.unanswered > -2)):
            self._interrupt(now, job, account, fault)

    def _close(self, account: JobAccount) -> None:
        """Finalizes the account of an ended job and queues it for saving."""
        self._without_step(account)
        self._write(account)
        self._unsaved[OPEN + account.job] = None
        self._open_accounts.pop(account.job, None)
        self._urgent.add(account.job)

    # --- the database ----------------------------------------------------------------------------------------

    def restore(self, records: Mapping[str, bytes], jobs: Container[str]) -> None:
        """Restores the previous coordinator's open accounts, skipping unreadable ones.

        Accounts of jobs that are not among ``jobs`` are deleted.
        """
        for key, record in records.items():
            if key.removeprefix(OPEN) not in jobs:
                self._unsaved[key] = None
                continue
            try:
                account = from_json(record, JobAccount)
            except msgspec.DecodeError:
                continue
            self._kept[account.job] = account

    def is_due(self, now: float) -> bool:
        """Whether records should be stored now."""
        is_regular = bool(self._open_accounts or self._unsaved) and now - self._saved_at >= SAVE_INTERVAL
        return bool(self._urgent) or is_regular or self._are_steps_due(now)

    def _are_steps_due(self, now: float) -> bool:
        interval = max(STEPS_INTERVAL, len(self._stepped) / STEPS_A_SECOND)
        return bool(self._stepped) and now - self._steps_saved_at >= interval

    def take_unsaved(self, now: float, *, all_jobs: bool = False) -> dict[str, bytes | None]:
        """Returns the records to store by key, with None for deletions. ``all_jobs`` includes jobs that are not due."""
        everything = all_jobs or now - self._saved_at >= SAVE_INTERVAL
        if everything:
            self._saved_at = now
        whole = set(self._open_accounts) if everything else self._urgent
        stepped: set[str] = set()
        if self._are_steps_due(now):
            stepped, self._stepped, self._steps_saved_at = self._stepped, set(), now
        for name in sorted((whole | stepped) & self._open_accounts.keys()):
            account = self._open_accounts[name]
            try:
                account.sheet.advance(now, now + self.unix_offset)
                if name in whole:
                    self._write(account)
                    account.sheet.forget_days()
                self._unsaved[OPEN + name] = to_json(account)
            except Exception:
                self._complain(now, name)
        self._urgent.clear()
        unsaved, self._unsaved = self._unsaved, {}
        return unsaved

    def not_saved(self, records: Mapping[str, bytes | None]) -> None:
        """Requeues records after a failed write, so that ``take_unsaved`` returns them again."""
        self._unsaved = {**records, **self._unsaved}

    def _write(self, account: JobAccount) -> None:
        self._charge(account)
        self._unsaved |= {key: to_json(record) for key, record in account.records.items()}
        for day in account.sheet.days:
            self._unsaved[f"{_moment(day.began)}/t/{account.run}/{day.number}"] = to_json(_job_time(account, day))


def _count_standstill(job: Job, account: JobAccount) -> None:
    """Accounts the time for which the ranks were already stalled before the current interruption."""
    if account.standstill is None:
        return
    root = job.incidents.incidents[-1].failures[0] if account.charged else None
    root = None if root is None or is_planned(root) else root
    seconds = account.standstill.count(account.sheet, account.outage, root)
    if root is not None:
        job.incidents.stood_still(seconds)


def _repeated(job: Job, stamps: Stamps) -> int:
    """Returns the number of steps that the ranks repeat.

    A rank whose host lost its memory knows only the step it resumes from, so the incident is used in that case.
    """
    if stamps.repeated_steps < 0 <= stamps.step and job.incidents.incidents:
        return repeated_steps(job.incidents.incidents[-1])
    return stamps.repeated_steps


def _changes_nothing(now: float, account: JobAccount, report: JobProgress) -> bool:
    """Whether a report changes nothing. In most seconds, only the report from the pacer's node changes something."""
    return (
        account.pacer not in report.step
        and now - account.paced_at < PACER_SILENT
        and not report.saving
        and report.stepped_ago < 0
        and not account.apart
        and max(report.checkpoint.values(), default=0) <= account.checkpoint
    )


def doing(job: Job, account: JobAccount) -> dict[Doing, int]:
    """Returns how many of the job's ranks are currently in each activity."""
    width = max(1, job.places.most_ranks, len(job.slots))
    stands: Doing = "blocked" if account.charged else "waiting"
    if job.state == "PENDING":
        return {stands: width} if account.began else {"queued": 1}
    if job.state == "STOPPING":
        return {"waiting": width}
    if job.state != "RUNNING":
        return {"recovering" if account.interrupted else "starting": width}
    if len(job.slots) < job.spec.min_ranks and not job.ranks.finished:
        return {stands: width}
    idle = min(
        width, width - len(job.slots) + len(job.ranks.finished) + len(job.ranks.failed) + len(job.ranks.discarded)
    )
    apart = min(width - idle, len(account.apart))
    if account.interrupted and job.script.wrapped and job.incidents.unanswered >= account.step_iteration:
        main: Doing = "recovering"
    else:
        main = "productive" if account.stepped and not account.interrupted else "unclear"
    if main == "recovering":
        return {main: width - idle, "waiting": idle}
    return {main: width - idle - apart, "recovering": apart, "waiting": idle}


def _job_time(account: JobAccount, day: Day) -> JobTime:
    spent = day.seconds
    return JobTime(
        job=account.job,
        user=account.user,
        run=account.run,
        day=day.began,
        ranks=day.ranks,
        queued=spent.get("queued", 0.0),
        productive=spent.get("productive", 0.0) + spent.get("unclear", 0.0),
        starting=spent.get("starting", 0.0),
        checkpointing=spent.get("checkpointing", 0.0),
        repeating=spent.get("repeating", 0.0),
        recovering=spent.get("recovering", 0.0),
        waiting=spent.get("waiting", 0.0),
        verdicts=day.verdicts,
    )


def _run(job: Job) -> str:
    return job.origin.submission or job.spec.name


def _moment(unix: float) -> str:
    """Formats a Unix time with leading zeros, so that keys sort by time."""
    return f"{int(unix):012d}"
