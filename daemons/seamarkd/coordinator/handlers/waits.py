"""Applies the rule of ``model/waits.py`` to running jobs: it shows what they wait for, and restarts those that hang."""

from __future__ import annotations

from seamark.protocol.messages import SILENT_HOST, Cause, Failure, JobProgress
from seamarkd.common.detectors import COORDINATOR, NO_RANK_WORKS
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.interruptions import as_event
from seamarkd.coordinator.model.job import Job
from seamarkd.coordinator.model.waits import Judgement


class Waits:
    """Handles the stalled ranks and silent hosts of jobs that run outside the restart wrapper."""

    def __init__(self, cluster: Cluster, failures: Failures) -> None:
        self._cluster = cluster
        self._failures = failures

    def reported(self, now: float, job: Job, report: JobProgress) -> list[Effect]:
        """Records which ranks of one node are stalled. The next `tick` judges them, once for all nodes."""
        if job.state == "RUNNING":
            job.waits.report(now, list(report.step), report.stalls)
        return []

    def tick(self, now: float, job: Job) -> list[Effect]:
        """Updates what the job waits for, and restarts it if that wait has expired."""
        if job.state != "RUNNING":
            job.waits.forget_reports()
        if not job.waits.has_reports:
            return []
        before = job.waits.shown
        has_ended = job.finished | job.failed | job.discarded
        slots = [slot for slot in job.slots if slot.member not in has_ended]
        found = job.waits.judge(now, slots, job.last_step, host_timeout=0.0)
        if found is not None and found.deadline.left <= 0 and found.wait.kind != SILENT_HOST:
            return self._restart(now, job, found, slots[0].member)
        return self._cluster.notify_followers(job) if before or job.waits.shown else []

    def _restart(self, now: float, job: Job, found: Judgement, member: str) -> list[Effect]:
        """Restarts a job that hangs. The incident names ``member`` until the ranks' stacks show the culprit."""
        wait, deadline = found.wait, found.deadline
        why = f"{NO_RANK_WORKS} for {deadline.elapsed:.0f} s: {wait.text}"
        slot = next(slot for slot in job.slots if slot.member == member)
        who = member, job.processes[member].incarnation, slot.rank, slot.node
        failure = Failure("faulted", *who, -1, Cause(kind="hang", text=why), now, now, now, COORDINATOR)
        self._cluster.add_failure(now, job, as_event(job, failure), alone=False)
        job.waits.hung(job.last_step, deadline)
        job.waits.forget_reports()
        return self._failures.loop_hangs(now, job, why)
