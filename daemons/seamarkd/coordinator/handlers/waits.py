"""Applies ``common/waits.py`` to running jobs: shows what they wait for, and restarts those that hang."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol import cause_codes
from seamark._protocol.messages import SILENT_HOST, Cause, EventBeat, Failure, JobProgress, Stall
from seamarkd.common.detectors import COORDINATOR
from seamarkd.common.waits import Judgement
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.reachability import Reachability
from seamarkd.coordinator.handlers.silent_hosts import SilentHosts
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.interruptions import as_event
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.progress import highest_step
from seamarkd.coordinator.model.nodes.silent_hosts import host_timeout, waits_for_hosts

LONGEST_RETRANSMISSION = 120.0
"""Linux doubles the pause between two retransmissions of a TCP segment up to this many seconds."""


class Waits:
    """Judges stalled ranks and silent hosts outside the restart wrapper, and shows the waits inside of it."""

    def __init__(
        self, cluster: Cluster, failures: Failures, silent_hosts: SilentHosts, reachability: Reachability
    ) -> None:
        self._cluster = cluster
        self._failures = failures
        self._silent_hosts = silent_hosts
        self._reachability = reachability

    def reported(self, now: float, job: Job, report: JobProgress) -> list[Effect]:
        """Records which ranks of one node are stalled. The next `tick` judges them, once for all nodes."""
        if job.state == "RUNNING":
            limit = 0.0 if job.waits.silent_since else max(0.0, now - job.network.reconnected_by)
            stalls = {member: [_at_most(limit, rank) for rank in ranks] for member, ranks in report.stalls.items()}
            job.waits.report(now, list(report.step), stalls)
        return []

    def show_wrapped(self, beat: EventBeat) -> list[Effect]:
        """Shows what the ranks of wrapped functions wait for. The lighthouse itself restarts those that hang."""
        effects: list[Effect] = []
        for name, job in self._cluster.jobs.items():
            wait = beat.stalled.get(name)
            if wait != job.waits.in_wrapper:
                job.waits.in_wrapper = wait
                effects += self._cluster.notify_followers(job)
        return effects

    def node_is_silent(self, now: float, job: Job, node: str) -> list[Effect] | None:
        """Handles the lighthouse's report of a silent node. Returns None if the job does not wait for the node."""
        is_known = node in job.waits.silent_since
        if not self._silent_hosts.suspect(now, job, node):
            return None
        return [] if is_known else [persist(job), *self.tick(now, job)]

    def node_is_heard(self, now: float, node: str) -> None:
        """Gives the ranks time to reconnect if a node's heartbeat ends a long silence. Call it before recording that.

        A TCP connection may stall for as long again as it was cut, which must not count as a deadlock.
        """
        known = self._cluster.nodes.get(node)
        if known is not None and now - known.last_beat < NODE_SILENT:
            return
        for job in map(self._cluster.jobs.__getitem__, self._cluster.jobs_on(node)):
            since = known.last_beat if known is not None else job.waits.silent_since.get(node)
            if since is not None:
                job.network.reconnected_by = max(
                    job.network.reconnected_by, now + min(now - since, LONGEST_RETRANSMISSION)
                )
                # A host that was suspended may report its stalled ranks just before its first heartbeat.
                job.waits.report(now, [slot.member for slot in job.slots], {})

    def changed(self, now: float, job: Job) -> list[Effect]:
        """Ends the job's wait for silent nodes at once, if a message has stopped the job or shown its wrapper."""
        return [] if waits_for_hosts(job) else self._review(now, job)

    def tick(self, now: float, job: Job) -> list[Effect]:
        """Updates what the job waits for, and restarts it if that wait has expired."""
        before = job.waits.shown
        effects = self._review(now, job)
        if not job.waits.has_reports:
            return [*effects, *(self._cluster.notify_followers(job) if before else [])]
        has_ended = job.ranks.finished | job.ranks.failed | job.ranks.discarded
        slots = [slot for slot in job.slots if slot.member not in has_ended]
        found = job.waits.judge(now, slots, highest_step(job), host_timeout(now, job))
        if found is None or found.deadline.left > 0:
            return [*effects, *(self._cluster.notify_followers(job) if before or job.waits.shown else [])]
        if found.wait.kind == SILENT_HOST:
            return [*effects, *self._silent_hosts.give_up(now, job)]
        return [*effects, *self._restart(now, job, found, slots[0].member)]

    def _review(self, now: float, job: Job) -> list[Effect]:
        """Updates the silent nodes. Without any, a job that does not run waits for nothing."""
        effects = self._silent_hosts.review(now, job)
        if job.state != "RUNNING" and not job.waits.silent_since:
            job.waits.forget_reports()
        return effects

    def _restart(self, now: float, job: Job, found: Judgement, member: str) -> list[Effect]:
        """Restarts a job that hangs. The incident names ``member`` until the ranks' stacks show the culprit."""
        slot = next(slot for slot in job.slots if slot.member == member)
        who = member, job.processes[member].incarnation, slot.rank, slot.node
        cause = Cause(kind="hang", text=found.reason, code=cause_codes.JOB_HANG)
        failure = Failure("faulted", *who, -1, cause, now, now, now, COORDINATOR)
        self._cluster.add_failure(now, job, as_event(job, failure), alone=False)
        job.waits.hung(highest_step(job), found.deadline)
        job.waits.forget_reports()
        # Two hosts that both reach this daemon may have lost the link between them.
        probes = self._reachability.failed(now, job, failure)
        return [*probes, *self._failures.loop_hangs(now, job, found.reason)]


def _at_most(limit: float, stall: Stall) -> Stall:
    """Returns the report with times of at most ``limit`` seconds, to leave out the wait for a silent host."""
    return replace(stall, seconds=min(stall.seconds, limit), idle=min(stall.idle, limit))
