"""What ranks report about themselves in a ``RankReport``: notes, saves, errors, drills and verdicts."""

from __future__ import annotations

from typing import assert_never

from seamark._base.job_settings import LEAVE_OUT
from seamark._protocol.messages import (
    GPU_WAIT,
    AbortJob,
    BucketReport,
    DrillReport,
    ErrorReport,
    HardwareReport,
    LossReport,
    Note,
    OutageReport,
    RankReport,
    ResumeVerdict,
    SaveReport,
    TrainingReport,
)
from seamarkd.common.worker_exits import LONGEST_GPU_WAIT
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.quarantine import Quarantine
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.drill import NO_DRILL, Drill
from seamarkd.coordinator.model.failures.interruptions import is_in_drill
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.notes import add_coded_note, add_note, add_note_of_rank
from seamarkd.coordinator.model.training.checks import thinned
from seamarkd.coordinator.model.training.saves import outage_note, take_report, take_training, unsaved


class RankReports:
    """Handles the reports of ranks."""

    def __init__(self, cluster: Cluster, quarantine: Quarantine, failures: Failures) -> None:
        self._cluster = cluster
        self._quarantine = quarantine
        self._failures = failures

    def reported(self, now: float, job: Job, message: RankReport) -> list[Effect]:
        """Records a report. A job that has changed is stored, unless the rank's exit is about to do that."""
        has_changed = False
        report = message.report
        match report:
            case Note() if report.code == GPU_WAIT:
                # Each restart on each node may bring such notes, which would leave no room for others.
                job.texts.notice = report.text
                if job.state == "STOPPING":
                    # The job keeps its slots meanwhile, because the next one would find their GPUs full.
                    job.ranks.stop_deadline = max(job.ranks.stop_deadline, now + LONGEST_GPU_WAIT)
                has_changed = True
            case Note():
                has_changed = add_note_of_rank(job.texts.notes, job.texts.coded_notes, report)
            case SaveReport():
                has_changed = _take_save(now, job, report)
            case TrainingReport():
                has_changed = _take_training(job, message.member, report)
            case ResumeVerdict(restarts=True):
                return self._take_fall(now, job, message, report)
            case ResumeVerdict():
                has_changed = self._take_verdict(now, job, message, report)
            case LossReport():
                job.steps.losses = thinned([*job.steps.losses, *report.losses])
            case _ if not is_from_latest_process(job, message):
                pass  # The other reports are about the process itself.
            case HardwareReport():
                return self._quarantine.reported(now, job, message.member, report)
            case DrillReport():
                _take_drill(job, message, report)
                has_changed = True
            case OutageReport():
                _take_outage(job, message.member, report)
            case ErrorReport():
                _take_error(job, report)
            case BucketReport():
                job.outages.bucket_failed_in = job.generation
            case _:
                assert_never(report)
        return [persist(job), *self._cluster.notify_followers(job)] if has_changed else []

    def _take_fall(self, now: float, job: Job, message: RankReport, fall: ResumeVerdict) -> list[Effect]:
        """Restarts a job whose resume has fallen back. Ranks that have judged separately each report that."""
        if job.state not in ("STARTING", "RUNNING") or not is_from_latest_process(job, message):
            return []
        is_repeated = job.checks.has_fall(fall)
        self._take_verdict(now, job, message, fall)
        return self._failures.fell_back(now, job, job.checks.kept[-1].verdict.text, is_repeated=is_repeated)

    def _take_verdict(self, now: float, job: Job, message: RankReport, verdict: ResumeVerdict) -> bool:
        """Records the verdict on a resume. Returns whether it is new."""
        known = job.processes.get(message.member)
        # After a restart of the coordinator, the processes of a running job are not known at once.
        is_replaced = known.incarnation != message.incarnation if known else job.state == "STARTING"
        incident = job.incidents.before_resume(job.generation - 1 if is_replaced else job.generation)
        if job.checks.is_known(verdict, incident):
            return False
        job.checks = job.checks.with_verdict(verdict, incident, now + self._cluster.unix_offset)
        self._cluster.counts.verdicts[job.checks.kept[-1].verdict.outcome] += 1
        return True


def is_from_latest_process(job: Job, message: RankReport | AbortJob) -> bool:
    """Whether the message comes from the latest process of its member."""
    process = job.processes.get(message.member)
    return process is not None and process.incarnation == message.incarnation


def _take_outage(job: Job, member: str, report: OutageReport) -> None:
    job.outages.errors[member] = report.outage
    if report.earlier_state:
        job.saves.earlier_state = report.earlier_state
        job.script.tracked = True


def _take_error(job: Job, report: ErrorReport) -> None:
    # These restart in other ways, and have limits of their own.
    has_own_limits = job.script.wrapped or job.spec.independent or job.shards is not None
    if not has_own_limits and not is_in_drill(job):
        job.restart.restore_errors = job.restart.restore_errors.after(
            report, job.generation, LEAVE_OUT.read(job.spec.env)
        )


def _take_drill(job: Job, message: RankReport, report: DrillReport) -> None:
    if not report.called_off:
        node = job.processes[message.member].node
        job.restart.drill = Drill(
            job.generation, message.member, message.incarnation, report.drill_rank, node, report.step
        )
        job.script.tracked = True
    elif job.restart.drill is None or 0 < report.step == job.restart.drill.step:
        job.restart.drill = Drill()
        add_note(job.texts.notes, NO_DRILL + report.called_off)


def _take_training(job: Job, member: str, report: TrainingReport) -> bool:
    """Records that a run or its emergency checkpoint begins. Returns whether the job's record has changed."""
    begins = report.saves < 0 and not report.may_fall
    if begins:
        # The worker's command has gone on after the failure of one of its programs.
        job.outages.errors.pop(member, None)
    if begins and report.training != next(reversed(job.saves.trainings), None):
        job.protection.interrupted()
        job.protection.forget_snapshots()
    known = job.saves.trainings.get(report.training)
    take_training(job.saves.trainings, report)
    # Each host reports the same emergency checkpoint.
    return begins or job.saves.trainings.get(report.training) != known


def _take_save(now: float, job: Job, report: SaveReport) -> bool:
    """Records a checkpoint or its failure. Returns whether the job's record has changed."""
    before = unsaved(job.saves.disks)
    changed = take_report(job.saves.disks, job.saves.trainings, job.saves.incomplete, report)
    if changed and not report.found and not report.error:
        job.protection.saved(now, report.step)
    note = outage_note(job.texts.coded_notes, before, report, unsaved(job.saves.disks))
    if note is not None:
        add_coded_note(job.texts.notes, job.texts.coded_notes, note)
    return changed
