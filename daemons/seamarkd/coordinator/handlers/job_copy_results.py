"""What follows when a copy of a job's database was stored or failed (``seamark run --books``).

Users see a job as ended only after its last copy is stored, because the next run may start from it on another host.
"""

from __future__ import annotations

from msgspec import Struct

from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.job import ENDED

LAST_COPY_TIMEOUT = 20.0
"""Seconds that the end of a job waits for its last copy. Slurm sends SIGKILL 30 s after it asked a job to end."""


class CopyResult(Struct, frozen=True):
    """The result of one copy.

    Attributes:
        job: the job's name.
        trouble: why the copy failed; empty if it did not.
        ended: the copy has the end of the job.
        superseded: nothing was written, because a later run of the job has its copy there.
    """

    job: str
    trouble: str = ""
    ended: bool = False
    superseded: bool = False


class CopyResults:
    """Handles the results of the copies of all jobs."""

    def __init__(self, cluster: Cluster, lifecycle: Lifecycle) -> None:
        self._cluster = cluster
        self._lifecycle = lifecycle

    def handle(self, now: float, result: CopyResult) -> list[Effect]:
        """Tells the user when copies begin to fail, and when they work again."""
        job = self._cluster.jobs.get(result.job)
        if job is None:
            return []
        if result.superseded and job.state not in (*ENDED, "STOPPING"):
            why = f"another run of this job has started, and continues from its records in {job.books}"
            return self._lifecycle.end(now, job, "FAILED", why)
        before, job.copy_error = job.copy_error, result.trouble
        if result.ended or result.superseded:
            job.copying_since = -1.0
        elif bool(before) == bool(result.trouble):
            return []
        elif result.trouble:
            job.notice = f"its records can't be copied to {job.books}, which is tried again: {result.trouble}"
        else:
            job.notice = f"its records are copied to {job.books} again"
        return self._cluster.notify_followers(job)

    def tick(self, now: float) -> list[Effect]:
        """Gives up last copies that take too long."""
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.copying_since >= 0 and now - job.copying_since > LAST_COPY_TIMEOUT:
                job.copying_since = -1.0
                why = job.copy_error or "the storage does not answer"
                job.result = job.sentence = f"{job.result}; its last records were not copied to {job.books}: {why}"
                effects += [persist(job), *self._cluster.notify_followers(job)]
        return effects
