"""Reports of nodes about the code that a job runs there. ``model/job_code.py`` has the rules."""

from __future__ import annotations

from seamark.protocol.messages import CodeAccepted, JobCode
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.job import Job, slots_by_node
from seamarkd.coordinator.model.job_code import MIXED, file_notes, may_join, other_seamark, without_copy
from seamarkd.coordinator.model.notes import add_note
from seamarkd.coordinator.model.restart_limits import Run


class CodeReports:
    """Admits a node's ranks to a job or restarts the job with new fork servers, and warns about changed files."""

    def __init__(self, cluster: Cluster, lifecycle: Lifecycle) -> None:
        self._cluster = cluster
        self._lifecycle = lifecycle

    def reported(self, now: float, job: Job, report: JobCode) -> list[Effect]:
        """Handles a node's report of the code it runs. Ignored unless the node has ranks of the current generation."""
        if report.generation != job.generation or report.node not in slots_by_node(job) or job.new_keepers:
            return []
        before = len(job.notes), len(job.code)
        for note in file_notes(job.sources, report):
            add_note(job.notes, note)
        if report.running and report.running not in job.code:
            # The ranks began under a coordinator of an earlier release.
            job.code.append(report.running)
        answer: list[Effect] = []
        if report.asks and job.state in ("STARTING", "RUNNING"):
            is_starting = job.state == "STARTING" and job.placement == 0
            if is_starting and not job.code:
                job.code_generation = job.generation
            if not may_join(report.asks, job.code, first_start=is_starting and job.generation == job.code_generation):
                return self._restart(now, job, other_seamark(report))
            answer = self._accept(job, report)
        if before == (len(job.notes), len(job.code)):
            return answer
        return [persist(job), *self._cluster.notify_followers(job), *answer]

    def _accept(self, job: Job, report: JobCode) -> list[Effect]:
        if report.asks not in job.code:
            job.code.append(report.asks)
            if len(job.code) > 1:
                add_note(job.notes, MIXED)
        if report.not_copied:
            add_note(job.notes, without_copy(report))
        return self._cluster.to_node(report.node, CodeAccepted(report.job, report.asks))

    def _restart(self, now: float, job: Job, why: str) -> list[Effect]:
        """Restarts the job on the installed Seamark, and resets its restart budget.

        Neither the upgrade nor earlier faults are charged, because mixed releases may have caused those faults.
        """
        job.budget.renew()
        job.progress.got_further(Run(job.generation + 1, 0))
        add_note(job.notes, why)
        # Commands of earlier releases print the latest note only if there is no notice.
        job.notice = ""
        job.new_keepers = True
        return self._lifecycle.restart(now, job, why)
