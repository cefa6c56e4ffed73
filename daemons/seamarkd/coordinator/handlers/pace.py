"""Collects the ranks' step times, looks for stragglers with ``model.pace``, and answers queries about step times."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from seamark._base.environment import LEAVE_SLOW_HOSTS
from seamark._protocol.messages import JobProgress, Pace, PaceRequest
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED, shown_command
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.training.pace import LASTING

JUDGE_INTERVAL = 0.25
"""Minimum seconds between two comparisons of a job's ranks. A thousand nodes may report every second."""


class Paces:
    """Handles the step times of all jobs.

    Args:
        cluster: the shared state.
        leave: (now, job, node, evidence) moves a job off a node if it can. It clears the node if the slowness follows.
    """

    def __init__(self, cluster: Cluster, leave: Callable[[float, Job, str, str], list[Effect]]) -> None:
        self._cluster = cluster
        self._leave = leave

    def reported(self, now: float, job: Job, report: JobProgress) -> list[Effect]:
        """Records the step times that one node has measured for its ranks."""
        if not report.times or job.state != "RUNNING":
            return []
        date, pace = now + self._cluster.unix_offset, job.pace
        if pace.slots is not job.slots:
            pace.place(date, job.slots)
        for member, times in report.times.items():
            pace.add(date, member, times)
        if abs(date - pace.judged_at) < JUDGE_INTERVAL:
            return []
        return self._judge(now, job)

    def tick(self, now: float) -> list[Effect]:
        """Evaluates reports deferred by ``JUDGE_INTERVAL``, and drops the per-rank data of ended jobs."""
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.state in ENDED:
                job.pace.ranks.clear()
            elif job.state == "RUNNING" and job.pace.has_news:
                effects += self._judge(now, job)
        return effects

    def _judge(self, now: float, job: Job) -> list[Effect]:
        after = _leaves_after(job)
        found = job.pace.judge(now + self._cluster.unix_offset, LASTING if after is None else after)
        if after is None or found is None or not found.host_is_suspect:
            return []
        job.pace.suspect_again_later(now + self._cluster.unix_offset)
        factor = found.computes / found.usually_computes
        evidence = f"rank {found.rank} computed {factor:.1f} times as long as before"
        return self._leave(now, job, found.node, f"{evidence}, for {after:g} s")

    def answer(self, now: float, route: bytes, job: Job, request: PaceRequest) -> list[Effect]:
        """Answers a ``PaceRequest`` with the job's step times, losses and command line."""
        pace, spec = job.pace, job.spec
        computes = {member: rank.compute.now for member, rank in pace.ranks.items() if rank.dates}
        answer = Pace(
            request.request,
            spec.name,
            shown_command(spec),
            pace.curve.points,
            list(pace.moves),
            computes,
            at_risk={place: curve.points for place, curve in job.protection.at_risk.items()},
            snapshot=job.protection.snapshot.points,
            warm_spare=job.protection.warm_spare.points,
            losses=job.steps.losses,
            checks=job.checks.kept,
        )
        return [Send(route, answer)]


def _leaves_after(job: Job) -> float | None:
    """The seconds of ``--leave-slow-hosts``; None without this option."""
    with suppress(ValueError):
        if 0 < (seconds := float(job.spec.env.get(LEAVE_SLOW_HOSTS, ""))) < math.inf:
            return seconds
    return None
