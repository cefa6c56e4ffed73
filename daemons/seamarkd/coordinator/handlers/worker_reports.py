"""Reports about workers: started, registered, exited, progressed, and requests to abort the job.

A report counts once, for the current generation, and only from the node that has the worker's slot. ``failures.py``
decides what the end of a worker means for the job.
"""

from __future__ import annotations

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    BUCKET_UNREACHABLE,
    IN_MEMORY,
    IS_RUNNING,
    IS_UNHEARD,
    ON_OTHER_HOST,
    OTHER_END,
    AbortJob,
    Acknowledged,
    JobProgress,
    SharedState,
    Timeline,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.hardware_signs import is_unplaced
from seamarkd.common.jobs import ENDED
from seamarkd.common.timeline import pause
from seamarkd.common.worker_exits import ABORT_EXIT_CODE, NOT_STARTED, exit_cause
from seamarkd.coordinator.handlers.failures import Failures, has_finished
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.quarantine import Quarantine
from seamarkd.coordinator.handlers.rank_reports import is_from_latest_process
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist, persist_and_answer
from seamarkd.coordinator.model.failures.interruptions import is_in_drill
from seamarkd.coordinator.model.jobs.job import Job, Process, has_slot, others_run, run_of, slot_index
from seamarkd.coordinator.model.jobs.progress import has_trained, open_outage, outage_timeout_of, suspects_outage
from seamarkd.coordinator.model.training.saves import present_disk, take_steps
from seamarkd.coordinator.shards.classification import Evidence

EXITS_KEPT = 1_000
"""Minimum number of exits remembered per job, to detect duplicates.

Large jobs remember two per rank. An agent repeats each report until it is acknowledged.
"""
SAVES_PER_ROUND = 8
"""How often a job is stored while each of its ranks reports a timeline, or finishes. The next tick stores the rest."""


class WorkerReports:
    """Handles the reports of agents about workers."""

    def __init__(
        self, cluster: Cluster, shards: ShardRequests, failures: Failures, lifecycle: Lifecycle, quarantine: Quarantine
    ) -> None:
        self._quarantine = quarantine
        self._cluster = cluster
        self._shards = shards
        self._failures = failures
        self._lifecycle = lifecycle

    def started(self, now: float, route: bytes, report: WorkerStarted) -> list[Effect]:
        """Records that a worker process has started."""
        effects: list[Effect] = [Send(route, Acknowledged(report.request))]
        job = self._cluster.jobs.get(report.job)
        if job is None or report.generation != job.generation or job.state not in ("STARTING", "RUNNING"):
            return effects
        known = job.processes.get(report.member)
        if known is not None and known.incarnation == report.incarnation:
            known.route = route
            return effects
        if known is not None and known.route == route and report.forked_at < known.forked_at:
            # A repeated report about an earlier process: the report about its successor was faster. Only the times of
            # one agent are compared, because the clock of a rebooted host starts at zero.
            return effects
        if not job.tcp_store.address.port or not has_slot(job, report):
            # A worker of an earlier generation, or on a node that the job has left. The node gets an order to stop it.
            return effects
        if known is not None and known.alive and not report.replaces:
            # The earlier process ended with its host, and the host was back before its loss was noticed.
            effects += self._shards.lost(now, job, [known.incarnation], Evidence(node_lost=True))
        job.processes[report.member] = Process(
            report.incarnation, report.pid, True, report.node, report.forked_at, started_at=now, route=route
        )
        job.incidents.started(report)
        effects += self._shards.started(now, job, report)
        if len(job.processes) == len(job.slots) and job.texts.activity == IS_UNHEARD:
            job.texts.begin(IS_RUNNING)
        return [*self._lifecycle.run_if_all_started(job), *effects, *self._cluster.notify_followers(job)]

    def registered(self, now: float, job: Job, report: WorkerRegistered) -> list[Effect]:
        """Records that a worker uses the restart wrapper, and fails the job if its restart policy rules that out."""
        first, job.script.wrapped = not job.script.wrapped, True
        if job.spec.policy == "any-failed" and job.state != "STOPPING":
            return self._lifecycle.end(
                now,
                job,
                "FAILED",
                "--restart-policy any-failed restarts every process after any failure, so seamark.Wrapper can't "
                "restart them in process: use --restart-policy replace or min-healthy, or remove the wrapper",
            )
        if not first:
            return []
        # Until now, the job could use nodes that came later only by a restart of all workers.
        return [persist(job), *(self._lifecycle.grow(now, job) if job.state == "RUNNING" else [])]

    def exited(self, now: float, route: bytes, report: WorkerExited) -> list[Effect]:
        """Handles the exit of a worker process. The agent repeats the report until the consequences are durable."""
        answer = Send(route, Acknowledged(report.request))
        job = self._cluster.jobs.get(report.job)
        if job is None:
            return [answer]
        released = self._shards.exited(now, job, report)
        acknowledged: list[Effect] = [*released, answer]
        if report.generation != job.generation or job.state in ENDED:
            return acknowledged
        if report.incarnation in job.ranks.exited:
            # The first report may not be stored yet. The agent repeats it again.
            return released if job.ranks.held_answers and report.member in job.ranks.finished else acknowledged
        job.ranks.exited[report.incarnation] = report.member
        if len(job.ranks.exited) > max(EXITS_KEPT, 2 * len(job.slots)):
            del job.ranks.exited[next(iter(job.ranks.exited))]
        # The lighthouse may have ended right after it answered a quorum. Its iteration must not be used again.
        job.iteration = max(job.iteration, report.iteration)
        current = _is_current(job, report)
        job.incidents.exited(report, job.places.most_ranks)
        if job.state == "STOPPING" and job.ending.outcome == "PENDING":
            return [*self._exited_while_suspending(now, job, report), *acknowledged]
        if job.state == "STOPPING" or report.ordered or not has_slot(job, report):
            return acknowledged
        if not current and not report.replacement:
            # Another node has the slot now.
            return acknowledged
        if exit_cause(report.status, report.log_tail).code == cause_codes.NO_BUCKET:
            # A rank below a launcher may have sent no ``BucketReport``.
            job.outages.bucket_failed_in = job.generation
        # The exit of a rank that has only lost its peer may have come first, and have begun a restart.
        if (outage := open_outage(job, now)) and now < outage.deadline and is_unplaced(report) and not report.hang:
            # This rank has lost its peer, which the restart may end before it can report the outage again.
            job.outages.errors.setdefault(report.member, "")
        # In an outage or a drill, the exits of a rank's peers and a failing check of storage say nothing about a host.
        judged = [] if suspects_outage(job) or is_in_drill(job) else self._quarantine.exited(now, job, report)
        node = slot_index(job).by_member[report.member].node
        leaves = report.status != 0 and self._quarantine.excuses(now, job, node)
        if job.state == "RESTARTING":
            job.ending.provisional_result = "" if leaves else job.ending.provisional_result
            return [*judged, *acknowledged]
        if has_finished(job, report) and others_run(job) and not leaves:
            # No policy acts on this, so a large job is neither judged nor stored for each rank.
            job.ranks.finished.add(report.member)
            job.ranks.held_answers.append(answer)
            is_due = len(job.ranks.held_answers) * SAVES_PER_ROUND >= len(job.slots)
            stored = persist_and_answer(job) if is_due else []
            return [*judged, *released, *stored, *self._cluster.notify_followers(job)]
        return [
            *(persist_and_answer(job) if job.ranks.held_answers else []),
            *judged,
            *self._failures.worker_ended(now, job, report),
            *(self._quarantine.move(now, job, node, report) if leaves else []),
            *acknowledged,
            *self._cluster.notify_followers(job),
        ]

    def _exited_while_suspending(self, now: float, job: Job, report: WorkerExited) -> list[Effect]:
        """Records whether a worker that exits during a suspension has aborted the job or finished its work.

        The exit code alone does not show that it has finished.
        """
        if report.status == ABORT_EXIT_CODE:
            rank = report.member.rpartition("/")[2]
            return self._abort_suspending(now, job, f"rank {rank} aborted the job (RestartAbort)")
        if report.wrapped and report.completed:
            job.ranks.finished.add(report.member)
        return [persist(job)]

    def _abort_suspending(
        self, now: float, job: Job, result: str, *, code: str = OTHER_END, options: tuple[str, ...] = ()
    ) -> list[Effect]:
        """Ends a job that was going to be started again later. Its workers are being stopped already."""
        if job.ending.outcome != "PENDING":
            return []
        job.ending.outcome, job.ending.result, job.ending.at = "ABORTED", result, now
        job.ending.code = code
        job.ending.options = options
        return [persist(job)]

    def abort(self, now: float, job: Job, report: AbortJob) -> list[Effect]:
        """Aborts the whole job at a worker's request."""
        is_outage = report.code == BUCKET_UNREACHABLE
        if is_outage and job.state != "STOPPING":
            job.outages.bucket_failed_in = job.generation
        rank = report.member.rpartition("/")[2]
        result = f"rank {rank} asked for the end of the job: {report.reason}"
        if job.state == "STOPPING":
            return self._abort_suspending(now, job, result, code=report.code, options=report.options)
        is_first_start = job.generation == 0 and not job.steps.last_at
        if is_outage and not is_first_start and has_trained(job) and outage_timeout_of(job):
            # The job's own bucket may come back like any other storage. A new job leaves the retry to its scheduler.
            if job.state not in ("STARTING", "RUNNING") or not is_from_latest_process(job, report):
                return []
            job.outages.errors[report.member] = f"StoreError: {report.reason}"
            return self._failures.charged_restart(now, job, result)
        return self._lifecycle.end(now, job, "ABORTED", result, code=report.code, options=report.options)

    def progressed(self, now: float, job: Job, report: JobProgress) -> list[Effect]:
        """Records reported steps and checkpoints. Progress resets the job's count of faults."""
        begins_tracking = report.tracked and not job.script.tracked
        job.script.tracked = job.script.tracked or report.tracked
        _take_steps(now, now + self._cluster.unix_offset, job, report)
        checkpoint = max(report.checkpoint.values(), default=0)
        effects: list[Effect] = [persist(job)] if begins_tracking else []
        job.saves.checkpoint = max(job.saves.checkpoint, checkpoint)
        if job.restart.progress.is_higher("checkpoint", checkpoint):
            effects += self._failures.progressed(now, job)
        job.saves.has_checkpoint_file = job.saves.has_checkpoint_file or report.checkpointed_ago >= 0.0
        # A script that names the steps of its checkpoints may write the same one after each restart.
        if report.checkpointed_ago >= 0.0 and not job.saves.checkpoint:
            effects += self._failures.progressed(now, job, now - report.checkpointed_ago)
        if report.reached is not None:
            job.script.limits_itself = report.reached.limits_itself or (
                job.script.limits_itself and not report.reached.call
            )
            if job.restart.progress.ended(now, run_of(job, report.reached.iteration), report.reached):
                # The restart after this run counts.
                effects += self._failures.renew_budget(now, job, job.restart.progress.ended_at)
            effects += self._failures.if_no_further(now, job)
        return [*effects, *self._cluster.notify_followers(job)]

    def timeline(self, now: float, route: bytes, report: Timeline) -> list[Effect]:
        """Records the times at which a worker went through the phases of an incident."""
        job = self._cluster.jobs.get(report.job)
        if job is None:
            return []
        process = job.processes.get(report.member)
        is_current = process is not None and process.incarnation == report.incarnation
        if not job.incidents.timeline(report, process.node if process is not None else ""):
            return self._first_timeline(now, job, report) if is_current else []
        recovered = job.incidents.recovered(report.iteration) if report.whereabouts is None else None
        if recovered is not None:
            self._cluster.counts.recovered(recovered)
        is_urgent = recovered is not None or report.whereabouts is not None
        return [persist(job)] if is_urgent else _persist_timelines(job)

    def _first_timeline(self, now: float, job: Job, report: Timeline) -> list[Effect]:
        """Records that a new process has restored its state or completed its first step."""
        cluster, date = self._cluster, now + self._cluster.unix_offset
        if report.stamps.state_source and report.stamps.first_step < 0 and not any(job.steps.by_member.values()):
            job.steps.last = report.stamps.step if report.stamps.step >= 0 else job.steps.last
            is_from_memory = report.stamps.state_source in (IN_MEMORY, ON_OTHER_HOST)
            job.protection.restored(now, job.steps.last, is_from_memory=is_from_memory)
        if (incident := job.incidents.first_timeline(now, report, date)) is None:
            return []
        restarted = len(job.slots) if incident.ended_generation >= 0 else 1
        if report.stamps.first_step < 0 or job.incidents.stepped(incident) != restarted:
            return [*_persist_timelines(job), *cluster.notify_followers(job)]
        cluster.counts.recovered(incident)
        if now - (seconds := pause(incident)) < cluster.started_at:
            # This coordinator has heard of the fault late. The last step is the best time that is known.
            job.incident_dates[incident.number] = date - seconds
        return [persist(job), *cluster.notify_followers(job)]

    def shared_state(self, now: float, job: Job, report: SharedState) -> list[Effect]:
        """Records a change of the workers' shared state (``call.state_dict``)."""
        if report.version <= job.script.state_version:
            return []
        job.script.state_version, job.script.state_text = report.version, report.text
        return [persist(job)]


def _persist_timelines(job: Job) -> list[Effect]:
    """Stores the job if enough timelines are new. Its record has all ranks, so it can't be stored for each of them."""
    is_due = job.incidents.unstored_timelines * SAVES_PER_ROUND >= len(job.slots)
    return [persist(job)] if is_due else []


def _take_steps(now: float, date: float, job: Job, report: JobProgress) -> None:
    """Records the steps and snapshots of a report. ``date`` is ``now`` in Unix time."""
    job.protection.set_between_loops(now, report.between_loops if report.step else job.protection.is_between_loops)
    if any(pings and pings != job.steps.pings.get(member) for member, pings in report.step.items()):
        job.tcp_store.missing_since = -1.0
        job.steps.last_at, job.steps.last_date = now, date
        job.protection.stepped(now)
    job.steps.pings.update(report.step)
    take_steps(job.saves.trainings, report)
    # A new process of a training has no step until it has finished one, although it may ping while it loads batches.
    job.script.commits_steps = job.script.commits_steps or bool(report.committed)
    steps = report.committed if job.script.commits_steps else report.step
    job.steps.by_member.update(steps)
    if told := max([*steps.values(), report.reached.finished if report.reached is not None else 0]):
        job.steps.last = told
    if report.snapshots is not None and job.state == "RUNNING":
        disk, has_spare = present_disk(job.saves.disks, job.saves.trainings), "ready" in job.spares.warm.values()
        job.protection.take(now, date, report.snapshots, disk, has_spare=has_spare)


def _is_current(job: Job, report: WorkerExited) -> bool:
    """Whether the report is about the latest process of its member; that process is then marked as ended."""
    process = job.processes.get(report.member)
    # A process that could not be started was never reported as started.
    current = (
        process is None
        or process.incarnation == report.incarnation
        or (report.status == NOT_STARTED and has_slot(job, report))
    )
    if process is not None and current:
        process.alive = False
    return current
