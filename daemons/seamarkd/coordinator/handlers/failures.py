"""Handles workers that have ended and nodes that are lost: asks the policy, and carries out its verdict.

``policy.py`` has the table. Restarts are charged to the job's budget here, and a job that makes no progress is given
up (``restart_limits.py``).
"""

from __future__ import annotations

import math

from seamark._protocol.messages import RANKS_FINISHED, WorkerExited
from seamarkd.common.counts import counted
from seamarkd.common.detectors import bad_step_in, is_bad_step
from seamarkd.common.hardware_signs import sign_in_exit
from seamarkd.common.worker_exits import (
    ABORT_EXIT_CODE,
    NOT_STARTED,
    TERMINATED,
    UNKNOWN_STATUS,
    exception_in,
    exit_cause,
    failure,
)
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.drill import Drill
from seamarkd.coordinator.model.failures.fault_causes import first_cause, host_at_start, no_further
from seamarkd.coordinator.model.failures.interruptions import is_in_drill
from seamarkd.coordinator.model.failures.policy import PolicyEvent, decide
from seamarkd.coordinator.model.failures.restart_limits import LONG_RUN
from seamarkd.coordinator.model.failures.restore_errors import why_no_restart
from seamarkd.coordinator.model.jobs.job import Job, job_health, run_of, slot_index
from seamarkd.coordinator.model.jobs.notes import add_note
from seamarkd.coordinator.model.jobs.parts import State
from seamarkd.coordinator.model.jobs.progress import has_progressed, suspects_outage
from seamarkd.coordinator.model.jobs.results import success, unwrapped

UNSEEN_CHECKPOINTS = (
    "if this script resumes from checkpoints of its own, name their directory in --checkpoint-dir: then only the "
    "restarts since the newest one count"
)


class Failures:
    """Decides what follows from the end of a worker or the loss of a node."""

    def __init__(self, cluster: Cluster, shards: ShardRequests, lifecycle: Lifecycle) -> None:
        self._cluster = cluster
        self._shards = shards
        self._lifecycle = lifecycle

    def worker_ended(self, now: float, job: Job, report: WorkerExited) -> list[Effect]:
        """Handles the exit of a current-generation worker that was not ordered to stop."""
        rank = report.member.rpartition("/")[2]
        if has_finished(job, report):
            job.ranks.finished.add(report.member)
            return self._apply_policy(now, job, "worker-finished", "")
        job.ending.log_tail = report.log_tail
        if report.discarded:
            job.ranks.discarded.add(report.member)
            why = f"the job's rank assignment discarded rank {rank}"
            return self._apply_policy(now, job, "worker-discarded", why)
        how = failure(report.status, report.log_tail, oom_kill=report.oom_kill)
        if len(self._cluster.nodes) > 1 and (report.status > 0 or report.status == NOT_STARTED):
            how += host_at_start(job, report.node)
        if report.status == ABORT_EXIT_CODE:
            result = f"rank {rank} {how}: the job was aborted (RestartAbort)"
            return self._lifecycle.end(now, job, "ABORTED", result)
        if report.replacement:
            job.restart.budget.spend(now)
            job.process_restarts += report.charged
            process = job.processes.get(report.member)
            if process is None or process.incarnation != report.replacement:
                # Otherwise this report is late, and the replacement runs already.
                job.texts.say(f"rank {rank} {how}; a replacement joins")
            # Independent ranks each hit a script error on their own. With the wrapper, the other ranks continue.
            if job.spec.independent and (hopeless := _can_not_start(now, job, report)):
                return self._lifecycle.end(now, job, "FAILED", f"rank {rank} {how}, {hopeless}")
            return [persist(job)]
        if report.drains:
            node = slot_index(job).by_member[report.member].node
            return self.node_lost(now, job, node, drains=report.drains)
        job.ranks.failed.add(report.member)
        if job.restart.drill is not None and is_in_drill(job):
            return self._restart_after_drill(now, job, job.restart.drill)
        job.restart.hangs = job.restart.hangs or bool(report.hang)
        if trapped := why_no_restart(job.restart.restore_errors.repeated_in(job.generation)):
            return self._lifecycle.end(now, job, "FAILED", f"rank {rank} {how}; {trapped}")
        # The same error of a GPU at two starts is no mistake of the script, if there are other hosts to try.
        may_be_the_host = len(self._cluster.nodes) > 1 and sign_in_exit(report)
        if not may_be_the_host and (hopeless := _can_not_start(now, job, report)):
            return self._lifecycle.end(now, job, "FAILED", f"rank {rank} {how}, {hopeless}")
        why = f"rank {rank} {how}"
        if is_bad_step(exit_cause(report.status, report.log_tail)):
            why = f"a bad step: {bad_step_in(how)}"
        return self._apply_policy(now, job, "worker-failed", why, asked=report.status in TERMINATED)

    def _restart_after_drill(self, now: float, job: Job, drill: Drill) -> list[Effect]:
        """Restarts all workers as after a kill, under any policy and without a charge."""
        job.restart.progress.excuse(now, run_of(job, 0))
        job.ending.log_tail = []
        # The rank has completed steps, although its agent may not have reported them yet.
        job.steps.last_at = now
        return self._lifecycle.restart(now, job, f"{drill.text}; all workers are restarted", after_fault=True)

    def fell_back(self, now: float, job: Job, why: str, *, is_repeated: bool) -> list[Effect]:
        """Restarts all workers, whose resume is wrong. That is no failure, unless they have forgotten the same fall."""
        # The ranks are killed at once, so that no handler of the script saves the wrong state.
        job.script.tracked = True
        if is_repeated:
            return self.charged_restart(now, job, why)
        job.restart.progress.excuse(now, run_of(job, 0))
        job.steps.last_at = now
        return self._lifecycle.restart(now, job, why, after_fault=True)

    def loop_hangs(self, now: float, job: Job, why: str) -> list[Effect]:
        """Restarts all workers after a hang outside the wrapper, where an in-process restart is not possible."""
        job.restart.hangs = True
        return self.charged_restart(now, job, why)

    def progressed(self, now: float, job: Job, at: float = math.inf) -> list[Effect]:
        """Records a checkpoint made at time ``at`` (default: now). Earlier faults and restarts no longer count."""
        job.restart.progress.saved(job.restart.progress.run_at(at, run_of(job, job.iteration)))
        return self.renew_budget(now, job, at)

    def renew_budget(self, now: float, job: Job, before: float) -> list[Effect]:
        """Refunds the restarts charged before the time ``before``, and sends the nodes their new allowance."""
        if job.restart.budget.renew(before) and job.state == "RUNNING":
            return self._cluster.update_nodes(now, job)
        return []

    def tick(self, now: float, job: Job) -> list[Effect]:
        """Treats an hour without a fault as progress, for a running job that does not report progress."""
        began = max(job.restart.generation_started_at, job.restart.iteration_started_at, *job.restart.budget.spent[-1:])
        return self.progressed(now, job) if job.restart.progress.shows_nothing and now - began >= LONG_RUN else []

    def if_no_further(self, now: float, job: Job) -> list[Effect]:
        """Replaces all processes, or ends the job, if it keeps restarting without making progress."""
        match job.restart.progress.verdict(now, job.generation) if job.state == "RUNNING" else "go-on":
            case "replace":
                cause, job.ending.log_tail = first_cause(job)
                return self.charged_restart(now, job, f"in-process restarts make no progress: {cause}")
            case "end":
                return self.end_unless_checkpointed(now, job, no_further(job))
            case _:
                return []

    def charged_restart(
        self, now: float, job: Job, why: str, *, notice: str = "", after_fault: bool = True
    ) -> list[Effect]:
        """Restarts all workers and charges ``--max-restarts``. The job ends when no restart is left."""
        sentence = f"{why}; all workers are restarted"
        is_deferred = after_fault and suspects_outage(job)
        if not is_deferred and job.restart.budget.spend(now):
            job.process_restarts += 1
            job.texts.notice = notice or job.texts.notice
            return self._lifecycle.restart(now, job, sentence, after_fault=after_fault)
        match job.spec.max_restarts:
            case 0:
                tried = "--max-restarts 0 allows no restart"
            case 1:
                tried = "the 1 restart of --max-restarts is used up"
            case most:
                tried = f"the {most} restarts of --max-restarts are used up"
        if is_deferred:
            # When all ranks have stopped, the restart is charged after all unless the outage has caused it.
            job.ending.provisional_result = f"{why}, and {tried}"
            return self._lifecycle.restart(now, job, sentence, after_fault=True, is_quiet=True)
        if (
            job.restart.progress.faults
            and job.restart.progress.shows_nothing
            and not job.script.wrapped
            and not job.spec.checkpoint_dir
        ):
            add_note(job.texts.notes, UNSEEN_CHECKPOINTS)
        cause, _ = first_cause(job)
        first = f"; first cause: {cause}" if cause and cause not in why else ""
        return self.end_unless_checkpointed(now, job, f"{why}, and {tried}{first}")

    def start_interrupted(self, now: float, job: Job, why: str) -> list[Effect]:
        """Retries or fails a job's start after an unexpected exception in a daemon.

        A job that is past its start, or is stopping, is not affected.
        """
        if job.state == "STARTING" and job.generation > 0:
            # The job has started before, so another try may succeed.
            return self.charged_restart(now, job, why)
        # The ranks of a new job have not met yet. Without a wrapper they never do, so only the time can tell.
        is_new = job.generation == 0 and job.iteration < 0 and not job.steps.last_at
        is_new = is_new and now + self._cluster.unix_offset < job.places.placed_at + job.spec.start_timeout
        starts = {"PENDING": True, "STARTING": True, "RUNNING": is_new}
        starts["RESTARTING"] = not job.ranks.nodes_to_stop and not job.restart.at
        return self._lifecycle.end(now, job, "FAILED", why) if starts.get(job.state) else []

    def end_unless_checkpointed(self, now: float, job: Job, result: str) -> list[Effect]:
        """Ends the job with this result, unless its nodes find a new checkpoint.

        The workers are stopped first, and then the nodes look for one.
        """
        if not job.spec.max_restarts or not job.spec.checkpoint_dir:
            return self._lifecycle.end(now, job, "FAILED", result)
        job.ending.provisional_result = result
        return self._lifecycle.restart(now, job, f"{result}; the job fails unless a new checkpoint is found")

    def node_lost(
        self, now: float, job: Job, node: str, drains: str = "", *, cut_off: str = "", charged: bool = True
    ) -> list[Effect]:
        """Handles a job's loss of a node, or its upcoming loss if ``drains`` gives a reason for draining.

        ``cut_off`` explains the loss of a node that is alive, such as one that can't reach the others. ``charged`` says
        whether a restart of all workers counts against ``--max-restarts``. It never counts after a drain or with
        ``cut_off``.
        """
        if job.state == "STARTING" and node not in self._cluster.nodes and now < self._cluster.settles_at:
            # This coordinator has just started, and the node's agent may not have found it yet.
            return []
        members = (
            {slot.member for slot in slot_index(job).by_node.get(node, ())} - job.ranks.finished - job.ranks.failed
        )
        known = self._cluster.nodes.get(node)
        draining = drains or (known.draining if known is not None else "")
        effects: list[Effect] = []
        if not drains:
            for member in members:
                if member in job.processes:
                    job.processes[member].alive = False
            effects = self._shards.node_lost(now, job, node, draining)
        # Otherwise only one of its workers has ended. The others may still complete shards.
        why = cut_off or (f"node {node} drains: {draining}" if draining else f"node {node} is lost")
        if not draining and not cut_off:
            # If the node is back at once, it introduces itself.
            self._cluster.nodes.pop(node, None)
        charged = charged and not draining and not cut_off
        return [*effects, *self._without_node(now, job, node, members, why, charged=charged, asked=bool(draining))]

    def host_rebooted(self, now: float, job: Job, node: str) -> list[Effect]:
        """Handles a node that has rebooted and lost the job's processes, without charging the job a restart."""
        if job.spec.policy != "min-healthy":
            return self.node_lost(now, job, node, charged=False)
        if job.state != "RUNNING":
            return []
        # The lighthouse may have restarted too. Then it does not tell the other ranks to go on without this node.
        return self._lifecycle.restart(now, job, f"node {node} has rebooted; all workers are restarted")

    def _without_node(
        self, now: float, job: Job, node: str, members: set[str], why: str, *, charged: bool, asked: bool
    ) -> list[Effect]:
        if not members or job.state not in ("STARTING", "RUNNING"):
            return []
        job.places.former_nodes.add(node)
        job.ranks.failed |= members
        health = job_health(job)
        if job.ranks.completed and (health.workers_running == 0 or health.policy != "replace"):
            # The function has returned on all ranks, and no rank is left that may call another one.
            job.ranks.failed -= members
            job.ranks.finished |= members
            return self._apply_policy(now, job, "worker-finished", "")
        goes_on = decide("node-lost", health) in ("fill", "go-on")
        if goes_on:
            # The members lose their slots even without a replacement. Workers that come back with the node are stopped.
            job.slots = [slot for slot in job.slots if slot.node != node]
            job.ranks.failed -= members
            for member in members:
                if member in job.processes and not job.processes[member].alive:
                    del job.processes[member]
        effects = self._apply_policy(now, job, "node-lost", why, charged=charged, asked=asked)
        return [*effects, *self._lifecycle.run_if_all_started(job)] if goes_on else effects

    def _apply_policy(
        self, now: float, job: Job, event: PolicyEvent, why: str, *, charged: bool = True, asked: bool = False
    ) -> list[Effect]:
        """Asks the policy about an event and carries out its verdict. ``why`` describes the event to the user.

        ``asked``: the worker or node was asked to leave, so the other ranks may be saving.
        """
        health = job_health(job)
        groups, is_one = counted(health.groups_healthy, "worker group"), health.groups_healthy == 1
        match decide(event, health):
            case "succeed":
                done = job.shards is None or job.shards.complete
                # The latest failure may be one from which the job has recovered.
                job.ending.log_tail = job.ending.log_tail if done else job.ending.failed_shard_lines
                outcome: State = "SUCCEEDED" if done else "FAILED"
                return self._lifecycle.end(now, job, outcome, success(job), code=RANKS_FINISHED)
            case "fail":
                left = len(job.slots) - len(job.ranks.discarded)
                ranks_are = "1 rank is" if left == 1 else f"{left} ranks are"
                result = f"{why}: {ranks_are} left, fewer than {job.spec.min_ranks}"
                return self._lifecycle.end(now, job, "FAILED", result)
            case "fill":
                return self._lifecycle.fill(now, job, why)
            case "restart":
                if job.spec.policy == "min-healthy":
                    why += f"; {groups} {'is' if is_one else 'are'} healthy, fewer than {health.groups_needed}"
                drains = self._cluster.drains(job)
                fault = not (asked or drains)
                if charged and not drains:
                    return self.charged_restart(now, job, why, notice=unwrapped(job), after_fault=fault)
                return self._lifecycle.restart(now, job, f"{why}; all workers are restarted", after_fault=fault)
            case _:
                if why:
                    job.texts.say(f"{why}; {groups} {'continues' if is_one else 'continue'}")
                return [persist(job)]


def has_finished(job: Job, report: WorkerExited) -> bool:
    """Whether a worker has exited because its work is done."""
    # On a draining node, exit code 0 may only mean that the worker was asked to end.
    nothing_left = job.spec.independent and job.shards is not None and job.shards.finished
    ended_well = report.completed and report.status in (0, UNKNOWN_STATUS)
    return ended_well or (nothing_left and report.status == 0)


def _can_not_start(now: float, job: Job, report: WorkerExited) -> str:
    """Why another start of the script would not help; empty if it may help."""
    if has_progressed(job) or suspects_outage(job):
        return ""
    error = exception_in(report.log_tail) if report.status > 0 else ""
    process = job.processes.get(report.member)
    lived = now - process.started_at if process is not None else 0.0
    if report.replacement:
        return job.restart.progress.start_failed(report.member, report.incarnation, error, lived)
    return job.restart.progress.start_failed("", job.generation, error, lived)
