"""Passes requests and events about shards to the right job, and the answers to the right nodes.

The coordinator knows nodes and processes; ``shards/service.py`` knows consumers and leases. This file connects them. It
refuses requests of a process that was replaced or whose node was lost.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import takewhile

from seamark._protocol.messages import (
    Cause,
    Decisions,
    DecisionsRequest,
    JobSpec,
    OpenShards,
    ReportFailure,
    Resume,
    ShardAnswer,
    ShardDecision,
    ShardRequest,
    WorkerExited,
    WorkerStarted,
)
from seamark._runtime_config import RuntimeConfig
from seamarkd.common.effects import Send
from seamarkd.common.failure_patterns import Pattern, job_patterns
from seamarkd.common.jobs import ENDED
from seamarkd.common.worker_exits import NOT_STARTED, UNKNOWN_STATUS
from seamarkd.coordinator.model.cluster import Node
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.fault_causes import LINES_SHOWN
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.shards.classification import Evidence
from seamarkd.coordinator.shards.records import SavedDataset, SavedShards
from seamarkd.coordinator.shards.resume import PreviousRun, highest_id, may_change, resumed_datasets
from seamarkd.coordinator.shards.retry import GiveUp, Quarantine
from seamarkd.coordinator.shards.service import Answer, JobShards

DECISION_LIMIT = 1_000
OWN_FAULTS = frozenset({"exception", "hang", "stuck"})
"""Fault causes attributed to the worker itself. Its process survives, but its current shard has failed."""


class IdGenerator:
    """Generates increasing ids that are never reused.

    Args:
        epoch: of the coordinator's start. Later epochs have higher ids.
        first: a random number below half of an epoch's range. Coordinators that don't know each other, for example of
            two standalone jobs, may have the same epoch.
    """

    SHIFT = 32

    def __init__(self, epoch: int, first: int = 0) -> None:
        self._last = (epoch << self.SHIFT) + first

    def __call__(self) -> int:
        self._last += 1
        return self._last

    def skip_past(self, known: int, first: int) -> None:
        """Jumps to an epoch after that of ``known`` if this id is ahead.

        It comes from another coordinator, which may still be issuing ids.
        """
        if known > self._last:
            self._last = ((known >> self.SHIFT) + 1 << self.SHIFT) + first


class ShardRequests:
    """Routes shard requests and worker events to each job's ``JobShards``.

    Args:
        epoch: of the coordinator's start.
        jobs, nodes: the coordinator's jobs and nodes. ``Job.shards`` is set here.
        rng: draws the jitter of back-offs and the first ids.
        unix_offset: returns the offset that converts the ``now`` arguments to Unix time.
    """

    def __init__(
        self,
        epoch: int,
        jobs: Mapping[str, Job],
        nodes: Mapping[str, Node],
        rng: random.Random,
        unix_offset: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._unix_offset = unix_offset
        self._jobs = jobs
        self._nodes = nodes
        self._rng = rng
        self._numbers = IdGenerator(epoch, self._first_id())
        self.hold = ""
        """Why no shard may be leased now."""

    def of(self, job: Job) -> JobShards:
        """Returns the job's ``JobShards``, creating it on first use."""
        if job.shards is None:
            config, patterns = _options(job.spec)
            job.shards = JobShards(
                job=job.spec.name,
                config=config,
                numbers=self._numbers,
                rng=self._rng,
                nodes=partial(_nodes_with_workers, job),
                patterns=patterns,
                unix_offset=self._unix_offset,
            )
        job.shards.paused = bool(self._hold(job))
        return job.shards

    def restore(self, now: float, job: Job, saved: SavedShards) -> None:
        """Restores the shards of a job after a restart of the coordinator."""
        self._numbers.skip_past(highest_id(saved.datasets, saved.decisions), self._first_id())
        shards = self.of(job)
        shards.previous.prepare(saved.datasets, job.data.unopened, job.data.inputs)
        shards.restore(now, saved)

    def take_over(self, job: Job, earlier: PreviousRun, resume: Resume) -> list[SavedDataset]:
        """Gives a new job the data sets of the previous run that it resumes."""
        kept = resumed_datasets(earlier, resume, independent=job.spec.independent)
        if not kept:
            return []
        names = {dataset.spec.name for dataset in kept}
        decisions = [decision for decision in earlier.decisions if decision.dataset in names]
        self._numbers.skip_past(highest_id(kept, decisions), self._first_id())
        job.data.unopened = {dataset.spec.name: may_change(dataset, earlier.state, resume) for dataset in kept}
        job.data.inputs = {name: text for name, text in earlier.inputs.items() if name in names}
        shards = self.of(job)
        shards.previous.prepare(kept, job.data.unopened, job.data.inputs)
        shards.decisions.extend(decisions)
        return kept

    def _first_id(self) -> int:
        return self._rng.getrandbits(IdGenerator.SHIFT - 1)

    def _hold(self, job: Job) -> str:
        return self.hold or ("the job ends" if job.state == "STOPPING" else "")

    def handle(self, now: float, route: bytes, request: ShardRequest) -> list[Effect]:
        """Handles a consumer's shard request, forwarded by its agent."""
        job = self._jobs.get(request.job)
        if job is None or job.state in ENDED:
            why = f"there is no job named {request.job}" if job is None else f"job {request.job} has ended"
            return [Send(route, ShardAnswer(request.request, request.job, request.consumer, "refused", reason=why))]
        process = job.processes.get(request.member)
        node = self._nodes.get(process.node) if process is not None else None
        if process is None or node is None or node.route != route:
            # The worker repeats the request. By then its agent has reported it.
            return []
        if process.incarnation != request.incarnation or not process.alive:
            why = "this process has been replaced: its requests don't count any more"
            return [Send(route, ShardAnswer(request.request, request.job, request.consumer, "refused", reason=why))]
        shards = self.of(job)
        hold = "drain" if node.draining else self._hold(job)
        effects = self._send(job, shards.handle(now, request, process.node, hold))
        previous = shards.previous
        if not isinstance(request, OpenShards) or (job.data.inputs, job.data.unopened) == (
            previous.inputs,
            previous.unopened,
        ):
            return effects
        job.data.inputs, job.data.unopened = dict(previous.inputs), dict(previous.unopened)
        job.texts.notice = previous.notice or job.texts.notice
        return [persist(job), *effects]

    def failure_reported(self, now: float, job: Job, report: ReportFailure) -> list[Effect]:
        """Passes a worker's report of its own failure to the job's shard service."""
        self.of(job).failure_reported(report)
        return []

    def decisions(self, now: float, route: bytes, job: Job, request: DecisionsRequest) -> list[Effect]:
        """The decisions about a job's failed shards."""
        decisions = job.shards.decisions if job.shards is not None else ()
        return [Send(route, select_decisions(now, request, decisions))]

    def started(self, now: float, job: Job, report: WorkerStarted) -> list[Effect]:
        """Tells the job's shard service that a worker process is running."""
        if job.shards is None:
            return []
        return self._send(job, self.of(job).worker_alive(now, report.member, report.incarnation))

    def exited(self, now: float, job: Job, report: WorkerExited) -> list[Effect]:
        """Ends the leases of an exited worker, using the exit as evidence for classifying the failure."""
        if report.ordered or report.discarded:
            return self.lost(now, job, [report.incarnation], None)
        evidence = Evidence(
            oom_kill=report.oom_kill,
            notice=report.drains,
            timed_out=bool(report.hang),
            status=None if report.status in (UNKNOWN_STATUS, NOT_STARTED) else report.status,
            completed=report.completed,
            text=report.hang or "\n".join(report.log_tail),
        )
        with _keeping_lines_of_a_failed_shard(job, report.log_tail):
            return self.lost(now, job, [report.incarnation], evidence)

    def faulted(self, now: float, job: Job, incarnation: str, cause: Cause) -> list[Effect]:
        """Fails the current shard of a worker that restarts in process because of its own fault."""
        if job.shards is None or cause.communication or cause.kind not in OWN_FAULTS:
            return []
        evidence = Evidence(text=cause.text, timed_out=cause.kind != "exception")
        with _keeping_lines_of_a_failed_shard(job, cause.text.splitlines()[-LINES_SHOWN:]):
            return self._send(job, self.of(job).failed(now, incarnation, evidence))

    def lost(self, now: float, job: Job, incarnations: Iterable[str], evidence: Evidence | None) -> list[Effect]:
        """Ends the leases of exited workers. ``evidence`` is None if they were stopped on purpose."""
        if job.shards is None:
            return []
        return self._send(job, self.of(job).lost(now, incarnations, evidence))

    def node_lost(self, now: float, job: Job, node: str, draining: str) -> list[Effect]:
        """Ends the leases of all workers on a lost node. ``draining`` is the reason for its drain, if any."""
        if job.shards is None:
            return []
        evidence = Evidence(notice=draining, node_lost=not draining)
        return self.lost(now, job, job.shards.holders(node), evidence)

    def release_all(self, now: float, job: Job) -> list[Effect]:
        """Releases all leases of the job after its workers were stopped for a restart."""
        return [] if job.shards is None else self.lost(now, job, job.shards.holders(), None)

    def drain(self, node: str) -> list[Effect]:
        """Stops leasing shards to the workers of a draining node."""
        effects: list[Effect] = []
        for job in self._jobs.values():
            if job.shards is not None:
                effects += self._send(job, self.of(job).drain(node))
        return effects

    def tick(self, now: float, *, settled: bool) -> list[Effect]:
        """Handles time-outs and back-offs. ``settled``: workers from before this start had time to be reported."""
        effects: list[Effect] = []
        for job in self._jobs.values():
            if job.shards is None or job.state in ENDED:
                continue
            if settled and job.state != "STOPPING":
                effects += self._send(job, self.of(job).end_unconfirmed(now))
            effects += self._send(job, self.of(job).tick(now))
        return effects

    def due(self) -> float | None:
        """When the next back-off ends that a consumer waits for; None if there is none, or no shard may be leased."""
        if self.hold:
            return None
        found = [job.shards.due() for job in self._jobs.values() if job.shards is not None and job.state not in ENDED]
        return min((at for at in found if at is not None), default=None)

    def _send(self, job: Job, answers: list[Answer]) -> list[Effect]:
        changes = self.of(job).take_changes()
        effects: list[Effect] = [] if changes is None else [changes]
        for answer in answers:
            node = self._nodes.get(answer.node)
            if node is not None:
                effects.append(Send(node.route, answer.message))
        return effects


@contextmanager
def _keeping_lines_of_a_failed_shard(job: Job, lines: list[str]) -> Iterator[None]:
    """Keeps the log ``lines`` of a failure for the end of the job, if handling that failure gives up a shard."""
    decisions = job.shards.decisions if job.shards is not None else ()
    known = decisions[-1].number if decisions else -1
    yield
    new = takewhile(lambda decision: decision.number != known, reversed(decisions))
    actions = {decision.action for decision in new}
    if GiveUp.__name__ in actions or (Quarantine.__name__ in actions and not job.ending.failed_shard_lines):
        job.ending.failed_shard_lines = lines


def _nodes_with_workers(job: Job) -> frozenset[str]:
    return frozenset(process.node for process in job.processes.values() if process.alive)


def select_decisions(now: float, request: DecisionsRequest, decisions: Iterable[ShardDecision]) -> Decisions:
    """The latest decisions about the data set and the shard that were asked for."""
    wanted = [
        decision
        for decision in decisions
        if request.dataset in ("", decision.dataset) and request.shard in (-1, decision.shard)
    ]
    return Decisions(request.request, request.job, now, wanted[-DECISION_LIMIT:])


def invalid_options(spec: JobSpec) -> str:
    """Why a job's operational parameters or failure patterns can't be used; empty if they can."""
    try:
        _options(spec)
    except ValueError as error:
        return str(error)
    return ""


def _options(spec: JobSpec) -> tuple[RuntimeConfig, tuple[Pattern, ...]]:
    config = RuntimeConfig.from_dict(json.loads(spec.runtime)) if spec.runtime else RuntimeConfig()
    return config, job_patterns((pattern.regex, pattern.kind) for pattern in spec.failure_patterns)
