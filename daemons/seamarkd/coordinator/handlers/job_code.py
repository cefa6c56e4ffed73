"""Reports of nodes about the code that a job runs there. ``model/jobs/code.py`` has the rules."""

from __future__ import annotations

from seamark._protocol.messages import CodeAccepted, JobCode
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.restart_limits import Run
from seamarkd.coordinator.model.jobs.code import MIXED, file_notes, may_join, other_seamark, without_copy
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.jobs.notes import add_note


class CodeReports:
    """Admits a node's ranks to a job or restarts the job with new fork servers, and warns about changed files."""

    def __init__(self, cluster: Cluster, lifecycle: Lifecycle) -> None:
        self._cluster = cluster
        self._lifecycle = lifecycle

    def reported(self, now: float, job: Job, report: JobCode) -> list[Effect]:
        """Handles a node's report of the code it runs. Ignored unless the node has ranks of the current generation."""
        if report.generation != job.generation or report.node not in slots_by_node(job) or job.software.new_keepers:
            return []
        before = len(job.texts.notes), len(job.software.digests)
        for note in file_notes(job.software.sources, report):
            add_note(job.texts.notes, note)
        if report.running and report.running not in job.software.digests:
            # The ranks began under a coordinator of an earlier release.
            job.software.digests.append(report.running)
        answer: list[Effect] = []
        if report.asks and job.state in ("STARTING", "RUNNING"):
            is_starting = job.state == "STARTING" and job.places.placement == 0
            if is_starting and not job.software.digests:
                job.software.generation = job.generation
            if not may_join(
                report.asks, job.software.digests, first_start=is_starting and job.generation == job.software.generation
            ):
                return self._restart(now, job, other_seamark(report))
            answer = self._accept(job, report)
        if before == (len(job.texts.notes), len(job.software.digests)):
            return answer
        return [persist(job), *self._cluster.notify_followers(job), *answer]

    def _accept(self, job: Job, report: JobCode) -> list[Effect]:
        if report.asks not in job.software.digests:
            job.software.digests.append(report.asks)
            if len(job.software.digests) > 1:
                add_note(job.texts.notes, MIXED)
        if report.not_copied:
            add_note(job.texts.notes, without_copy(report))
        return self._cluster.to_node(report.node, CodeAccepted(report.job, report.asks))

    def _restart(self, now: float, job: Job, why: str) -> list[Effect]:
        """Restarts the job on the installed Seamark, and resets its restart budget.

        Neither the upgrade nor earlier faults are charged, because mixed releases may have caused those faults.
        """
        job.restart.budget.renew()
        job.restart.progress.got_further(Run(job.generation + 1, 0))
        add_note(job.texts.notes, why)
        # Commands of earlier releases print the latest note only if there is no notice.
        job.texts.notice = ""
        job.software.new_keepers = True
        return self._lifecycle.restart(now, job, why)
