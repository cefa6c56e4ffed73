"""Reports of nodes about the user's files that a job runs there. ``model/jobs/code.py`` has the rules."""

from __future__ import annotations

from seamark._protocol.messages import JobCode
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.jobs.code import file_notes
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.jobs.notes import add_note


class CodeReports:
    """Warns about source files that have changed, or that differ between hosts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def reported(self, now: float, job: Job, report: JobCode) -> list[Effect]:
        """Handles a node's report of the files it runs. Ignored unless the node has ranks of the current generation."""
        if report.generation != job.generation or report.node not in slots_by_node(job):
            return []
        notes = file_notes(job.sources, report)
        for note in notes:
            add_note(job.texts.notes, note)
        return [persist(job), *self._cluster.notify_followers(job)] if notes else []
