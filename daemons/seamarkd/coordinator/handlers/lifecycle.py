"""The states of a job: which transitions exist, and what the coordinator does at each of them.

``TRANSITIONS`` lists every change of state. ``change_state`` is the only function that sets ``Job.state``. A job that
stops or restarts waits until each of its nodes has stopped its workers, or has run out of time.

With ``seamark run --books``, users see a job as ended only after its last copy is stored, because the next run may
start from that copy on another host.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Literal

from msgspec.structs import replace

from seamark._base.environment import COMMAND
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._base.shortening import listed, shortened, without_full_stop
from seamark._failures.backoff import SHORT_LIFE, pause
from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    BUCKET_UNREACHABLE,
    HOSTS_MISSING,
    IS_IMPORTING,
    IS_OTHERWISE_BUSY,
    IS_PREPARING,
    IS_QUEUED,
    IS_RUNNING,
    IS_STARTING,
    IS_STOPPING,
    IS_UNHEARD,
    OTHER_END,
    RANKS_FINISHED,
    Failure,
    JobEnded,
    PrepareJob,
    StopWorkers,
    StoreAddress,
    StoreReady,
    WorkersStopped,
)
from seamarkd.common.detectors import hangs_with_its_job
from seamarkd.common.hardware_signs import UNCHECKED
from seamarkd.common.jobs import ENDED
from seamarkd.common.worker_exits import LONGEST_GRACE, TIME_TO_FINISH_FILES, longest_stop
from seamarkd.coordinator.handlers.job_details import in_use, out_of_use
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.handlers.spares import give_up
from seamarkd.coordinator.model.cluster import NODE_SILENT, STOP_GRACE, SUSPENDED, Cluster
from seamarkd.coordinator.model.effects import CopyResult, Effect, ToLighthouse, persist
from seamarkd.coordinator.model.failures import outages
from seamarkd.coordinator.model.failures.drill import ENDED_FIRST, is_awaited
from seamarkd.coordinator.model.failures.fault_causes import count_fault, no_further, with_findings
from seamarkd.coordinator.model.failures.interruptions import (
    FORGOTTEN,
    as_event,
    cause_of_restart,
    lacks_reason,
    of_whole_job,
    reason_to_restart,
    root_cause,
)
from seamarkd.coordinator.model.failures.outcomes import at_restart, decisions
from seamarkd.coordinator.model.failures.policy import decide
from seamarkd.coordinator.model.jobs.job import (
    Job,
    dataset_status,
    demand,
    job_health,
    run_of,
    slots_by_node,
    take_store,
)
from seamarkd.coordinator.model.jobs.notes import add_note
from seamarkd.coordinator.model.jobs.parts import State
from seamarkd.coordinator.model.jobs.progress import open_outage, outage_timeout_of, suspects_outage
from seamarkd.coordinator.model.jobs.record import without_environment
from seamarkd.coordinator.model.jobs.results import success
from seamarkd.coordinator.model.nodes.gpus import assign
from seamarkd.coordinator.model.nodes.links import connected
from seamarkd.coordinator.model.nodes.node_states import begins_fault
from seamarkd.coordinator.model.nodes.placement import fill, place, waits_for
from seamarkd.coordinator.model.nodes.priorities import pause_of, to_pause
from seamarkd.coordinator.model.nodes.queue import free_in_turn, in_order, waits_for_other_jobs
from seamarkd.coordinator.model.nodes.spares import warm_first
from seamarkd.coordinator.model.training.saves import cut_off_last_saves
from seamarkd.runtime.unexpected import concerning

log = logging.getLogger(__name__)

Event = Literal[
    "placed",
    "no-room",
    "all-started",
    "restart",
    "end",
    "suspend",
    "suspended",
    "succeeded",
    "failed",
    "aborted",
    "cancelled",
]

TRANSITIONS: dict[State, dict[Event, State]] = {
    "PENDING": {"placed": "STARTING", "end": "STOPPING"},
    "STARTING": {"all-started": "RUNNING", "restart": "RESTARTING", "suspend": "STOPPING", "end": "STOPPING"},
    "RUNNING": {"restart": "RESTARTING", "suspend": "STOPPING", "end": "STOPPING"},
    "RESTARTING": {"placed": "STARTING", "no-room": "PENDING", "suspend": "STOPPING", "end": "STOPPING"},
    "STOPPING": {
        "end": "STOPPING",  # a job that is being suspended is cancelled
        "suspended": "PENDING",
        "succeeded": "SUCCEEDED",
        "failed": "FAILED",
        "aborted": "ABORTED",
        "cancelled": "CANCELLED",
    },
    "SUCCEEDED": {},
    "FAILED": {},
    "ABORTED": {},
    "CANCELLED": {},
}
"""The job state machine: maps a state and an event to the next state."""


def change_state(job: Job, event: Event, cause: str) -> None:
    """Sets the state that follows from an event, and logs the transition.

    Raises:
        ValueError: the event can't happen in this state.
    """
    before = job.state
    after = TRANSITIONS[before].get(event)
    if after is None:
        raise ValueError(f"job {job.spec.name}: no transition from {before} by {event}")
    job.state = after
    log.info("the job changes its state", extra={"job": job.spec.name, "from": before, "to": after, "cause": cause})


def _only_on(job: Job) -> str:
    return f"its ranks may run only on {listed(job.places.only_on)}"


def _say_waiting(job: Job, sentence: str, activity: str) -> None:
    paused = f"paused for {job.places.pause.urgent}; " if job.places.pause is not None else ""
    job.texts.say(paused + sentence, activity)


class Lifecycle:
    """Starts, restarts, suspends and ends jobs."""

    def __init__(self, cluster: Cluster, shards: ShardRequests, history: NodeHistory) -> None:
        self._cluster = cluster
        self._shards = shards
        self._history = history

    # --- start -----------------------------------------------------------------------------------------------

    def start(self, now: float, job: Job) -> list[Effect]:
        """Gives all ranks a slot and starts them, or pauses lower jobs to make room.

        The nodes of the previous start are preferred.
        """
        # An exception names the job itself, because a message about another job may have led to this start.
        with concerning(job.spec.name):
            effects = self._start(now, job)
            for lower in to_pause(self._cluster, now, job) if job.state == "PENDING" else ():
                effects += self._pause(now, lower, job)
            return effects

    def _start(self, now: float, job: Job) -> list[Effect]:
        cluster = self._cluster
        for only in cluster.nodes.values() if cluster.standalone else ():
            if only.unhealthy not in ("", UNCHECKED):
                cure = "repair the host, or take the check out of agent.health_checks"
                return self.end(now, job, "FAILED", f"a health check of this host fails ({only.unhealthy}): {cure}")
        free = warm_first(job, cluster.free(now, job))
        missing = ""
        if hosts := cluster.expected:
            free, has_run = hosts.in_order(free), job.places.queued_since >= 0 or job.state != "PENDING"
            waited = now - max(job.origin.submitted_at, job.places.queued_since) if job.state == "PENDING" else 0.0
            usable = connected(list(free), cluster.links)
            if result := hosts.gives_up(waited, job.spec, usable, has_run=has_run):
                return self.end(now, job, "FAILED", result, code=HOSTS_MISSING)
            missing = hosts.waits_for(now, job.spec, usable, has_run=has_run)
        spec = demand(job, free)
        slots = None if missing else place(spec, free, cluster.links, slots_by_node(job))
        if slots is not None and job.state == "PENDING":
            in_turn, earlier = free_in_turn(cluster, now, job, free)
            slots = place(spec, in_turn, cluster.links)
            if slots is None:
                _say_waiting(job, f"waits in the queue behind {listed(earlier)}", IS_QUEUED)
                return []
        before = set(slots_by_node(job))
        if slots is None:
            job.places.former_nodes |= before
            job.slots = []
            is_queued = not missing and waits_for_other_jobs(cluster, job, free)
            agent_away = bool(job.origin.user) and not cluster.serves(now, job.origin.user)
            sentence = waits_for(
                spec,
                free,
                cluster.links,
                agent_away=agent_away,
                out_of_use=out_of_use(cluster, job, self._history.lost_slots()),
                in_use=in_use(cluster, job, free),
                missing=missing,
            )
            if job.places.only_on:
                sentence += f"; {_only_on(job)}"
            _say_waiting(job, sentence, IS_QUEUED if is_queued else IS_OTHERWISE_BUSY)
            if job.state == "PENDING":
                return []
            job.places.queued_since = now
            change_state(job, "no-room", job.texts.sentence)
            return [persist(job), *cluster.notify_followers(job)]
        nodes = dict.fromkeys(slot.node for slot in slots)
        former = (job.places.former_nodes | before) - nodes.keys()
        job.places.former_nodes = former
        job.slots = slots
        job.places.pause = None
        job.places.gpus = {node: gpus for node, gpus in job.places.gpus.items() if node in nodes}
        self._take_nodes(job, nodes)
        job.places.placement, job.places.most_ranks = 0, len(slots)
        if not before:
            job.places.placed_at = now + cluster.unix_offset
        change_state(job, "placed", f"slots are free on {listed(nodes)}")
        effects = [effect for node in sorted(former) for effect in cluster.stop_leftovers(job, node)]
        if job.tcp_store.address.port and job.tcp_store.node in nodes:
            return [*effects, *self._start_generation(now, job)]
        job.tcp_store.address, job.tcp_store.node = StoreAddress(), ""
        job.texts.begin(IS_IMPORTING if "torch" in job.spec.preload else IS_PREPARING)
        job.ranks.request = cluster.next_request()
        prepare = [effect for node in nodes for effect in self.prepare(job, node)]
        return [*effects, persist(job), *prepare, *cluster.notify_followers(job)]

    def _take_nodes(self, job: Job, nodes: Collection[str]) -> None:
        """Assigns the job GPUs on nodes where it just got slots, and takes over its warm fork servers there."""
        assign(self._cluster, job, nodes)
        if job.spares.warm.keys() & nodes:
            job.spares.warm = {node: state for node, state in job.spares.warm.items() if node not in nodes}
            job.spares.review_at = -1.0

    def prepare(self, job: Job, node: str) -> list[Effect]:
        """Tells a node to start the job's fork server. The first node of the job also starts the TCPStore."""
        return self._cluster.to_node(node, PrepareJob(job.ranks.request, job.spec, store=node == job.slots[0].node))

    def store_ready(self, now: float, job: Job, report: StoreReady) -> list[Effect]:
        """Starts the workers once the job's TCPStore is listening."""
        if job.state != "STARTING":
            return []
        job.tcp_store.next_node = ""
        if report.store == job.tcp_store.address:
            # The node was asked again because it introduced itself again.
            return []
        # An earlier store ended with its host. Ranks that used it start again.
        take_store(job, report, job.tcp_store.node or job.slots[0].node)
        job.tcp_store.lost_message = None
        return self._start_generation(now, job)

    def _start_generation(self, now: float, job: Job) -> list[Effect]:
        released = self._shards.release_all(now, job)
        if job.generation >= 0:
            self._close_incident(now, job)
            self._cluster.decide(job, at_restart(job))
            # The first quorum of the previous generation may have been answered and its event lost with the host.
            job.iteration = max(job.iteration, 0)
        job.generation += 1
        for members in (
            job.processes,
            job.ranks.finished,
            job.ranks.discarded,
            job.ranks.failed,
            job.steps.pings,
            job.steps.by_member,
        ):
            members.clear()
        job.outages.errors.clear()
        job.protection.interrupted()
        cut_off_last_saves(job.saves.trainings)
        job.script.was_wrapped = job.script.was_wrapped or job.script.wrapped
        job.ranks.completed = job.script.wrapped = job.restart.hangs = False
        job.restart.generation_started_at = now
        job.restart.progress.began(now, run_of(job, 0))
        job.places.started_placement = 0
        job.quorum.waiting_since = -1.0
        job.texts.begin(IS_STARTING)
        return [persist(job), *released, *self._cluster.announce(now, job), *self._cluster.notify_followers(job)]

    def run_if_all_started(self, job: Job) -> list[Effect]:
        """Moves a starting job to RUNNING once every slot has a process.

        That happens when the last worker starts, or when its node is lost. For a running job, records that the moved
        ranks have started.
        """
        if job.state == "RUNNING" and job.places.started_placement < job.places.placement and _moved_ranks_run(job):
            job.places.started_placement = job.places.placement
            return [persist(job)]
        # Until the store is ready, the processes are those of the previous start.
        is_starting = job.state == "STARTING" and job.tcp_store.address.port and job.slots
        if not is_starting or len(job.processes) < len(job.slots):
            return []
        if any(slot.member not in job.processes for slot in job.slots):
            return []
        job.places.started_placement = job.places.placement
        change_state(job, "all-started", f"all {len(job.slots)} workers run" if job.slots[1:] else "its worker runs")
        if len(job.slots) >= job.places.most_ranks:
            job.texts.begin(IS_RUNNING)
        return [persist(job)]

    def use_free_slots(self, now: float) -> list[Effect]:
        """Gives free slots to jobs in the order of the queue."""
        if self._cluster.suspended:
            return []
        effects: list[Effect] = []
        for job in in_order(self._cluster):
            if job.state == "PENDING":
                effects += self.start(now, job)
            elif job.state == "RUNNING":
                effects += self.grow(now, job)
        return effects

    def grow(self, now: float, job: Job) -> list[Effect]:
        """Lets a running job use free slots, if it lacks ranks and its policy allows it."""
        cluster = self._cluster
        if len(job.slots) >= job.spec.max_ranks:
            return []
        free = cluster.free(now, job)
        if not fill(job.spec, job.slots, free, 0, cluster.links):
            return []
        # A job that has too few ranks to go on takes any node, because it keeps its other slots from the queue.
        if len(job.slots) >= job.spec.min_ranks and free_in_turn(cluster, now, job, free)[1]:
            return []
        health = job_health(job)
        if cluster.expected and health.policy == "replace" and not health.wrapped:
            # A scheduler has started the host for this job, so the job grows as it does under torchrun.
            health = replace(health, policy="any-failed")
        match decide("node-new", health):
            case "fill":
                return self.fill(now, job, "")
            case "grow":
                return self.restart(now, job, "another node is available: all workers are restarted to use it too")
            case _:
                return []

    def fill(self, now: float, job: Job, why: str) -> list[Effect]:
        """Places ranks that have no slot on other nodes. The surviving workers restart in process.

        The lighthouse is also told when no node has room, so that it stops waiting for these ranks.
        """
        cluster = self._cluster
        job.places.placement += 1
        found = fill(job.spec, job.slots, warm_first(job, cluster.free(now, job)), job.places.placement, cluster.links)
        new_nodes = {slot.node for slot in found} - slots_by_node(job).keys()
        job.slots = sorted([*job.slots, *found], key=lambda slot: slot.rank)
        self._take_nodes(job, new_nodes)
        job.places.former_nodes -= {slot.node for slot in found}
        job.places.most_ranks = max(job.places.most_ranks, len(job.slots))
        ranks, start = ("rank", "starts") if len(found) == 1 else ("ranks", "start")
        where = f"{ranks} {listed(slot.rank for slot in found)} {start} on {listed({s.node: 0 for s in found})}"
        if not found:
            where = _only_on(job) if job.places.only_on else "no other node has room for its ranks"
        job.texts.say(f"{why}; {where}" if why else where)
        return [persist(job), *cluster.announce(now, job), *cluster.notify_followers(job)]

    # --- stop ------------------------------------------------------------------------------------------------

    def restart(
        self, now: float, job: Job, sentence: str, *, after_fault: bool = False, is_quiet: bool = False
    ) -> list[Effect]:
        """Stops all workers and starts them again. ``sentence`` says why, but with ``is_quiet`` not in the status."""
        job.restart.after_fault = after_fault
        job.restart.interruption = cause_of_restart(now, job, sentence, drains=self._cluster.drains(job))
        if job.state == "RUNNING":
            began = job.restart.generation_started_at
            worked = job.steps.last_at > began or now - began >= SHORT_LIFE
            job.restart.failed_starts = 0 if worked else job.restart.failed_starts + 1
        job.restart.reason = sentence
        # Only the stop shows whether the job starts again.
        may_end = after_fault and job.restart.progress.is_last_try(job.generation)
        if is_quiet or may_end or lacks_reason(job):
            job.texts.begin(IS_STOPPING)
        else:
            job.texts.say(sentence)
        change_state(job, "restart", sentence)
        if job.tcp_store.next_node:
            # It is not known where the store is, or whether there is one. The next start asks for one.
            job.tcp_store.next_node, job.tcp_store.address, job.tcp_store.node = "", StoreAddress(), ""
        return self._stop_workers(now, job, final=False)

    def end(
        self, now: float, job: Job, outcome: State, result: str, *, code: str = OTHER_END, options: tuple[str, ...] = ()
    ) -> list[Effect]:
        """Stops all workers and ends the job with this outcome.

        ``result`` is a sentence for the user, ``code`` says the same to programs, and ``options`` are the words that
        the sentence suggests adding to the command.
        """
        job.ending.outcome, job.ending.result, job.ending.at = outcome, with_findings(job, result), now
        is_bucket = outcome == "FAILED" and code == OTHER_END and job.outages.bucket_failed_in == job.generation >= 0
        job.ending.code = BUCKET_UNREACHABLE if is_bucket else code
        job.ending.options = options
        job.texts.begin(IS_STOPPING)
        change_state(job, "end", result)
        return self._stop_workers(now, job, final=True)

    def suspend_all(self, now: float) -> list[Effect]:
        """Stops all active jobs because the coordinator's host is shutting down.

        Workers save a checkpoint, and the next coordinator restarts them.
        """
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.state in ("STARTING", "RUNNING", "RESTARTING"):
                job.ending.outcome = "PENDING"
                job.texts.say(f"{SUSPENDED}: its workers save a checkpoint, and the next coordinator starts them again")
                job.restart.reason = SUSPENDED
                job.restart.interruption = job.restart.interruption or of_whole_job(now, job, SUSPENDED)
                change_state(job, "suspend", SUSPENDED)
                effects += self._stop_workers(now, job, final=True)
        return effects

    def _pause(self, now: float, job: Job, urgent: Job) -> list[Effect]:
        """Suspends a job to make room for ``urgent``. It then waits in the queue like any other."""
        why = f"paused for {urgent.spec.name}, which has priority {urgent.spec.priority}"
        job.places.pause = pause_of(job, urgent)
        job.ending.outcome = "PENDING"
        job.texts.say(f"is being {why}")
        job.restart.reason = ""
        job.restart.interruption = of_whole_job(now, job, why, cause_codes.PAUSE)
        change_state(job, "suspend", why)
        return self._stop_workers(now, job, final=True)

    def _stop_workers(self, now: float, job: Job, *, final: bool) -> list[Effect]:
        cluster = self._cluster
        job.ranks.request = cluster.next_request()
        job.ranks.roster_request = 0
        if job.ending.code != RANKS_FINISHED:
            job.incidents.reopen()
        job.ranks.stop_deadline = now + (_grace(job) or TIME_TO_FINISH_FILES) + NODE_SILENT
        nodes = {slot.node for slot in job.slots}
        job.ranks.nodes_to_stop = {node for node in nodes if self._may_answer(now, node)}
        effects: list[Effect] = []
        if final:
            effects += [effect for node in list(job.spares.warm) for effect in give_up(cluster, job, node)]
            for node in sorted(job.places.former_nodes - nodes):
                if _may_write(job) and node in cluster.nodes and cluster.beats(now, node):
                    # The newest snapshot may be there, for instance if the job has waited for nodes.
                    job.ranks.nodes_to_stop.add(node)
                    effects += cluster.to_node(node, self.stop_order(job))
                else:
                    effects += cluster.stop_leftovers(job, node)
            # Nodes that are away get the order when they are back.
            job.places.former_nodes |= nodes - job.ranks.nodes_to_stop
        effects = [persist(job), *cluster.to_nodes(job, self.stop_order(job)), *effects]
        if not job.ranks.nodes_to_stop:
            effects += self._all_stopped(now, job)
        return [*effects, *cluster.notify_followers(job)]

    def _may_answer(self, now: float, node: str) -> bool:
        """Whether the node may still answer: it is registered, or this coordinator has only just started."""
        return node in self._cluster.nodes or now < self._cluster.settles_at

    @staticmethod
    def stop_order(job: Job) -> StopWorkers:
        """Builds the ``StopWorkers`` order for a job that is stopping or restarting.

        Repeated calls give the same order.
        """
        ends = job.state == "STOPPING"
        abort = job.ending.result if ends and job.ending.outcome == "ABORTED" else ""
        return StopWorkers(
            request=job.ranks.request,
            job=job.spec.name,
            generation=max(job.generation, 0),
            grace=_grace(job),
            final=ends,
            abort=abort,
            hangs=job.restart.hangs,
            succeeded=job.ending.outcome == "SUCCEEDED",
            returns=ends and job.ending.outcome == "PENDING",
        )

    def workers_stopped(self, now: float, route: bytes, report: WorkersStopped) -> list[Effect]:
        """Handles a node's confirmation that it has stopped a job's workers."""
        job = self._cluster.jobs.get(report.job)
        if job is None:
            return []
        here = set(self._cluster.nodes_at(route))
        if job.state in ENDED and here & job.places.former_nodes:
            job.places.former_nodes -= here
            return [persist(job)]
        if report.request != job.ranks.request or job.state not in ("STOPPING", "RESTARTING"):
            return []
        job.ranks.nodes_to_stop -= here
        return [] if job.ranks.nodes_to_stop else self._all_stopped(now, job)

    def stop_waiting(self, now: float, job: Job, gone: set[str]) -> list[Effect]:
        """Stops waiting for nodes that are ``gone`` or lost, and for all nodes once the deadline is over."""
        late = {node for node in job.ranks.nodes_to_stop if node in gone or not self._may_answer(now, node)}
        deadline = job.ranks.stop_deadline + (longest_stop(job.spec.env) if _may_write(job) else 0.0)
        if job.ranks.nodes_to_stop and now >= deadline:
            # The workers of a node that drains keep the time to save that their agent gave them.
            grace = max(LONGEST_GRACE, longest_stop(job.spec.env, periods=1))
            nodes, may_save = self._cluster.nodes, now < deadline + grace
            late |= {
                name for name in job.ranks.nodes_to_stop if not (may_save and name in nodes and nodes[name].draining)
            }
        if not late:
            return []
        job.places.former_nodes |= late
        job.ranks.nodes_to_stop -= late
        return [] if job.ranks.nodes_to_stop else self._all_stopped(now, job)

    def _all_stopped(self, now: float, job: Job) -> list[Effect]:
        if job.state == "STOPPING":
            return self._suspended(now, job) if job.ending.outcome == "PENDING" else self._ended(now, job)
        if job.outages.latest is not None and job.outages.latest.generation == job.generation and job.restart.at:
            return []  # a node has repeated its answer during the pause
        if _is_ended_by_outage(now, job):
            return self._wait_for_outage(now, job)
        is_closed_now = self._close_incident(now, job)
        # The fault of an incident that was opened again is counted already.
        if is_closed_now and all(fault.incident != job.incidents.count for fault in job.restart.progress.faults):
            count_fault(now, job)
            if hangs_with_its_job(cause := job.incidents.incidents[-1].failures[0]):
                # Only now it is known which rank the others had waited for.
                self._history.faulted(now, cause.node, job.spec.name, cause)
        result, job.ending.provisional_result = job.ending.provisional_result, ""
        if job.restart.progress.verdict(now, job.generation) == "end":
            # The restart was counted when it was ordered, but does not happen.
            job.process_restarts = max(0, job.process_restarts - (job.restart.after_fault and not result))
            return self.end(now, job, "FAILED", no_further(job))
        if result:
            if not job.restart.budget.spend(now):
                return self.end(now, job, "FAILED", result)
            job.process_restarts += 1
        if job.texts.activity == IS_STOPPING:
            job.texts.say(job.restart.reason)
        if job.script.tracked and job.restart.progress.got_further_in(job.generation):
            # The steps of a short run are known only now that all ranks have told how far they got.
            job.restart.failed_starts = 0
        if seconds := pause(job.restart.failed_starts):
            job.restart.at = now + seconds
            job.texts.say(f"{job.texts.sentence} in {seconds:.1f} s")
            return self._cluster.notify_followers(job)
        return self.start(now, job)

    def _wait_for_outage(self, now: float, job: Job) -> list[Effect]:
        """Starts the next try of a job that an outage has ended, at once or after a pause, or gives the job up."""
        self._close_incident(now, job)
        job.restart.progress.excuse(now, run_of(job, 0))
        is_charged = any(at > job.restart.generation_started_at for at in job.restart.budget.spent[-1:])
        if is_charged:
            # The exit of a peer has come before the report of the outage.
            job.restart.budget.refund(1)
        if job.ending.provisional_result:
            job.process_restarts += 1
        job.ending.provisional_result, job.restart.failed_starts = "", 0
        member, error = max(job.outages.errors.items(), key=lambda report: bool(report[1]))
        who = "a process" if COMMAND in job.spec.env else f"rank {member.rpartition('/')[2]}"
        cause = f"{who} raised {without_full_stop(shortened(error, outages.LONGEST_ERROR))}" if error else ""
        outage = job.outages.latest = outages.after_failure(
            open_outage(job, now), now, job.generation, outage_timeout_of(job), cause
        )
        seconds = outages.pause_before_try(outage, now)
        if seconds is None:
            job.process_restarts = max(0, job.process_restarts - 1)
            exits = job.incidents.exits(job.generation)
            job.ending.log_tail = next((one.log_tail for one in exits if one.member == member), job.ending.log_tail)
            return self.end(now, job, "FAILED", outages.given_up(outage, now))
        job.restart.reason = outages.waiting(outage, now, seconds, self._cluster.unix_offset)
        job.texts.say(job.restart.reason)
        if not seconds:
            return self.start(now, job)
        job.restart.at = now + seconds
        return [persist(job), *self._cluster.notify_followers(job)]

    def _close_incident(self, now: float, job: Job) -> bool:
        """Closes the incident after all workers have exited, creating one if none explains the restart.

        Returns False if the incident was already closed.
        """
        needs_reason = lacks_reason(job)
        cause = root_cause(now, job, job.restart.interruption) if job.restart.interruption is not None else None
        job.restart.interruption, incidents = None, job.incidents
        if cause is not None:
            incidents.reopen()
        is_missing = not incidents.is_open and (cause is not None or incidents.ended_generation < job.generation)
        # A lighthouse may end after it has published the error of a peer, and before the loss that has caused it.
        needs_cause = is_missing or (incidents.lacks_its_cause and cause is not None and cause.kind == "lost")
        if needs_cause and cause is not None and self._add_failure(now, job, cause):
            if begins_fault(incidents.incidents[-1], cause):
                self._history.faulted(now, cause.node, job.spec.name, cause)
        elif is_missing:
            # The failure of a rank may be part of an earlier incident, which a quorum has answered.
            why = job.restart.reason if cause is not None else ""
            self._add_failure(now, job, of_whole_job(now, job, why or FORGOTTEN))
        if incidents.is_open and needs_reason:
            job.restart.reason = reason_to_restart(incidents.incidents[-1].failures) or job.restart.reason
        if incidents.is_open and any(
            one.cause.kind in ("node", "joined", "restart") for one in incidents.incidents[-1].failures
        ):
            job.protection.forget_snapshots()
        return incidents.restarted(job.generation, job.steps.last, job.steps.last_date)

    def _add_failure(self, now: float, job: Job, failure: Failure) -> bool:
        return self._cluster.add_failure(now, job, as_event(job, failure), alone=False)

    def start_after_pause(self, now: float, job: Job) -> list[Effect]:
        """Starts a job whose pause between restarts is over."""
        if job.state != "RESTARTING" or job.ranks.nodes_to_stop or not 0.0 < job.restart.at <= now:
            return []
        job.restart.at = 0.0
        return self.start(now, job)

    def _ended(self, now: float, job: Job) -> list[Effect]:
        endings: dict[State, Event] = {
            "SUCCEEDED": "succeeded",
            "FAILED": "failed",
            "ABORTED": "aborted",
            "CANCELLED": "cancelled",
        }
        change_state(job, endings[job.ending.outcome], job.ending.result)
        self._cluster.counts.endings[job.ending.outcome] += 1
        if (
            job.ending.outcome == "FAILED"
            and job.ranks.failed
            and job.ending.code != RANKS_FINISHED
            and not job.incidents.undecided
        ):
            # The agent's report has ended the job before the lighthouse has published the failure.
            self._add_failure(now, job, root_cause(now, job, cause_of_restart(now, job, job.ending.result)))
        self._cluster.decide(job, decisions(job, now + self._cluster.unix_offset))
        job.data.copying_since = now if job.data.books else -1.0
        job.texts.say(job.ending.result)
        if is_awaited(job.spec, job.restart.drill):
            add_note(job.texts.notes, ENDED_FIRST)
        # Its leases have ended, even if no worker said so.
        job.data.datasets = [replace(dataset, leased=0) for dataset in dataset_status(job)]
        saved, ended = persist(job), ToLighthouse(JobEnded(job.spec.name, job.origin.submission))
        job.spec = without_environment(job.spec)
        return [saved, ended, *self._cluster.notify_followers(job), *self.use_free_slots(now)]

    def _suspended(self, now: float, job: Job) -> list[Effect]:
        if job.slots and all(slot.member in job.ranks.finished for slot in job.slots):
            good = job.shards is None or job.shards.complete
            job.ending.outcome, job.ending.result, job.ending.at = "SUCCEEDED" if good else "FAILED", success(job), now
            job.ending.code = RANKS_FINISHED
            return self._ended(now, job)
        job.ending.outcome = "FAILED"
        self._close_incident(now, job)
        job.places.former_nodes |= {slot.node for slot in job.slots}
        job.slots, job.tcp_store.address, job.tcp_store.node = [], StoreAddress(), ""
        job.processes.clear()
        if self._cluster.suspended:
            job.texts.say(SUSPENDED)
        elif job.places.pause is not None:
            _say_waiting(job, "waits in the queue", IS_QUEUED)
        else:
            job.texts.begin(IS_UNHEARD)
        job.places.queued_since = now
        change_state(job, "suspended", job.texts.sentence)
        return [persist(job), *self._cluster.notify_followers(job), *self.use_free_slots(now)]


def _is_ended_by_outage(now: float, job: Job) -> bool:
    """Whether an outage has ended the job's workers, which have all stopped.

    A try that has outlasted its outage closes that outage, and counts like any other failure. So a job that gets no
    further still uses up its restarts.
    """
    if not job.restart.after_fault or not suspects_outage(job):
        return False
    outage = open_outage(job, now)
    if outage is None and not any(job.outages.errors.values()):
        return False
    if outage is not None and outages.outlasts(outage, now - job.restart.generation_started_at):
        job.outages.latest = None
        return False
    return not outages.has_other_cause(job.incidents.exits(job.generation), job.outages.errors)


def _moved_ranks_run(job: Job) -> bool:
    """Whether each slot of the latest placements has had a process on its node."""
    moved = ((slot, job.processes.get(slot.member)) for slot in job.slots if slot.placed > job.places.started_placement)
    return all(process is not None and process.node in ("", slot.node) for slot, process in moved)


def _may_write(job: Job) -> bool:
    """Whether the current stop may have to write the job's newest snapshot from the memory of its hosts."""
    return (
        job.state == "STOPPING"
        and job.ending.outcome != "SUCCEEDED"
        and bool(job.script.tracked or job.saves.trainings or job.saves.disks)
    )


def _grace(job: Job) -> float:
    """Seconds between SIGTERM and SIGKILL. A worker that is suspended needs time to save a checkpoint."""
    if job.state == "RESTARTING" and job.restart.after_fault and job.script.tracked:
        # The state is in the memory of the hosts, and a rank may wait for ever in a collective with a dead peer.
        return 0.0
    saves = job.state == "STOPPING" and job.ending.outcome == "PENDING"
    if saves and job.places.pause is not None:
        return job.places.pause.grace
    return SAVE_TIMEOUT.read_or_default(job.spec.env) if saves else STOP_GRACE


LAST_COPY_TIMEOUT = 20.0
"""Seconds that the end of a job waits for its last copy. Slurm sends SIGKILL 30 s after it asked a job to end."""


class CopyResults:
    """Handles the results of copying job records to their ``--books`` directories."""

    def __init__(self, cluster: Cluster, lifecycle: Lifecycle) -> None:
        self._cluster = cluster
        self._lifecycle = lifecycle

    def handle(self, now: float, result: CopyResult) -> list[Effect]:
        """Tells the user when copies begin to fail, and when they work again."""
        job = self._cluster.jobs.get(result.job)
        if job is None:
            return []
        if result.superseded and job.state not in (*ENDED, "STOPPING"):
            why = f"another run of this job has started, and continues from its records in {job.data.books}"
            return self._lifecycle.end(now, job, "FAILED", why)
        before, job.data.copy_error = job.data.copy_error, result.trouble
        if result.ended or result.superseded:
            job.data.copying_since = -1.0
        elif bool(before) == bool(result.trouble):
            return []
        elif result.trouble:
            job.texts.notice = (
                f"its records can't be copied to {job.data.books}, which is tried again: {result.trouble}"
            )
        else:
            job.texts.notice = f"its records are copied to {job.data.books} again"
        return self._cluster.notify_followers(job)

    def tick(self, now: float) -> list[Effect]:
        """Stops waiting for the final copy of an ended job after ``LAST_COPY_TIMEOUT`` seconds."""
        effects: list[Effect] = []
        for job in self._cluster.jobs.values():
            if job.data.copying_since >= 0 and now - job.data.copying_since > LAST_COPY_TIMEOUT:
                job.data.copying_since = -1.0
                why = job.data.copy_error or "the storage does not answer"
                job.ending.result += f"; its last records were not copied to {job.data.books}: {why}"
                job.texts.say(job.ending.result)
                effects += [persist(job), *self._cluster.notify_followers(job)]
        return effects
