"""The real coordinator, with agents and a lighthouse that do at once what it asks for. The test says what fails."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Any

from seamark._protocol.messages import (
    RANKS,
    Acknowledged,
    Cause,
    DrainNode,
    Failure,
    FailureEvent,
    JobProgress,
    Message,
    NodeHello,
    PrepareJob,
    QuorumEvent,
    Roster,
    StopWorkers,
    StoreAddress,
    StoreReady,
    SubmitJob,
    WorkerExited,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.common.json_records import from_json, to_json
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.effects import Effect, ToLighthouse
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.model.nodes.node_states import NodeRecord
from support.job_specs import job_spec


class DrivenCluster:
    """Nodes ``n0``, ``n1``, ... with so many slots each."""

    def __init__(self, nodes: int, slots: int = 1) -> None:
        self.core = Coordinator(1)
        self.now = 1.0
        self._slots = slots
        self._numbers = count(1)
        self._events: dict[str, int] = {}
        self._wrapped: set[str] = set()
        self._hellos: dict[str, dict[str, str]] = {}
        for node in range(nodes):
            self.hello(f"n{node}")
        self.wait(0.0)

    @property
    def quarantined(self) -> set[str]:
        return set(self.core.cluster.quarantined)

    @property
    def on_trial(self) -> set[str]:
        return set(self.core.cluster.trials)

    def nodes_of(self, job: Job) -> list[str]:
        return list(slots_by_node(job))

    def hello(self, node: str, **state: str) -> None:
        """A node is new, or tells whether it is ``draining`` or ``unhealthy``."""
        told = self._hellos[node] = self._hellos.get(node, {}) | state
        self.send(NodeHello(node, "i", f"tcp://{node}:1", self._slots, "seamark", **told), node)

    def submit(self, name: str, nodes: int, *, wrapped: bool = True, **changes: Any) -> Job:
        self._wrapped |= {name} if wrapped else set()
        options = {"min_nodes": nodes, "max_nodes": nodes, "nproc_per_node": self._slots, "max_restarts": 10}
        self.send(SubmitJob(1, job_spec(name, **options | changes), f"of-{name}"), "operator")
        return self.core.jobs[name]

    def wait(self, seconds: float, *, tick: bool = True) -> None:
        """Time passes, in which all nodes beat."""
        self.now += seconds
        for node in self.core.nodes.values():
            node.last_beat = self.now
        if tick:
            self.perform(self.core.tick(self.now))

    def restart_coordinator(self) -> None:
        """Another coordinator reads what this one has stored, and the agents introduce themselves."""
        before, self.core = self.core, Coordinator(self.core.cluster.epoch + 1)
        self.core.restore(self.now, [(record(job), list(job.incidents.incidents)) for job in before.jobs.values()])
        nodes = before.history.records
        self.core.history.restore({name: from_json(to_json(one), NodeRecord) for name, one in nodes.items()})
        for name, job in self.core.jobs.items():
            job.processes = before.jobs[name].processes
        for node in self._hellos:
            self.hello(node)
        self.wait(0.0)

    # --- what jobs do ------------------------------------------------------------------------------------------

    def save(self, job: Job) -> None:
        """The job has got further, and has saved that."""
        member, step = job.slots[0].member, job.saves.checkpoint + 1
        self.send(JobProgress(job.spec.name, {member: step}, {member: step}))

    def die(self, job: Job, rank: int, status: int, tail: Sequence[str] = (), *, goes_on: bool = True) -> None:
        """A rank ends with this status. In a wrapped job its agent replaces it, as far as restarts are left."""
        member = f"{job.spec.name}/{rank}"
        replacement = f"p{next(self._numbers)}" if job.script.wrapped and job.restart.budget.remaining else ""
        node, generation = self._node_of(job, rank), job.generation
        self._publish_failure(job, rank, "lost", exit_cause(status, tail))
        self._exit(job, rank, status, replacement=replacement, log_tail=list(tail))
        if replacement:
            started = WorkerStarted(0, job.spec.name, generation, member, replacement, 1, self.now, "old", node)
            self.send(started, node)
        if goes_on:
            self._go_on(job)

    def fault(self, job: Job, rank: int, cause: Cause) -> None:
        """An exception or a hang ends the wrapped function."""
        self._publish_failure(job, rank, "faulted", cause)
        self._go_on(job)

    def finish(self, job: Job) -> None:
        for slot in job.slots:
            self._exit(job, slot.rank, 0, completed=True)

    def _node_of(self, job: Job, rank: int) -> str:
        return next(slot.node for slot in job.slots if slot.rank == rank)

    def _exit(self, job: Job, rank: int, status: int, **more: Any) -> None:
        member, node = f"{job.spec.name}/{rank}", self._node_of(job, rank)
        fields: dict[str, Any] = {"completed": False, "replacement": "", "log_tail": []} | more
        report = WorkerExited(
            request=0,
            job=job.spec.name,
            generation=job.generation,
            member=member,
            incarnation=job.processes[member].incarnation,
            status=status,
            wrapped=job.script.wrapped,
            ordered=False,
            log_path="/log",
            charged=int(bool(fields["replacement"])),
            node=node,
            iteration=job.iteration,
            **fields,
        )
        self.send(report, node)

    def _go_on(self, job: Job) -> None:
        if job.state == "RESTARTING" and job.restart.at:
            self.wait(max(0.0, job.restart.at - self.now))
        elif job.state == "RUNNING" and job.incidents.unanswered > -2:
            self._quorum(job)

    # --- the lighthouse and the agents ---------------------------------------------------------------------------

    def _publish_failure(self, job: Job, rank: int, kind: Any, cause: Cause) -> None:
        member, node, at = f"{job.spec.name}/{rank}", self._node_of(job, rank), self.now
        process = job.processes[member].incarnation
        self._publish(
            job, FailureEvent, Failure(kind, member, process, rank, node, job.iteration, cause, at, at, at, "x")
        )

    def _quorum(self, job: Job) -> None:
        if job.script.wrapped:
            self._publish(job, QuorumEvent, 1, job.generation, job.iteration + 1, 0, [], self.now, job.iteration, [])

    def _publish(self, job: Job, kind: type[Message], *fields: object) -> None:
        name = job.spec.name
        self._events[name] = self._events.get(name, 0) + 1
        # A coordinator that has missed no event needs no snapshot.
        self.core._events._cursor.turn(1)
        self.core._events._cursor.advance(name, self._events[name] - 1)
        self.perform(self.core.from_lighthouse(self.now, kind(name, RANKS, 1, self._events[name], *fields)))

    def send(self, message: Message, sender: str = "operator") -> list[Effect]:
        effects = self.core.handle(self.now, sender.encode(), message)
        self.perform(effects)
        return effects

    def perform(self, effects: Iterable[Effect]) -> None:
        waiting = deque(effects)
        while waiting:
            match waiting.popleft():
                case ToLighthouse(Roster(request=request, job=name)):
                    waiting += self.core.from_lighthouse(self.now, Acknowledged(request))
                    self._start(self.core.jobs[name])
                case Send(to, PrepareJob(request=request, spec=spec, store=True)):
                    store = StoreAddress(to.decode(), 2, "s")
                    waiting += self.core.handle(self.now, to, StoreReady(request, spec.name, "h", 1, store))
                case Send(to, StopWorkers(request=request, job=name, generation=generation)):
                    waiting += self.core.handle(self.now, to, WorkersStopped(request, name, generation))
                case Send(to, DrainNode(reason=reason, undo=undo)):
                    self._drain(to.decode(), "" if undo else reason)

    def _start(self, job: Job) -> None:
        name, is_new = job.spec.name, not job.processes
        for slot in job.slots:
            process = job.processes.get(slot.member)
            if process is None or process.node != slot.node:
                new = f"p{next(self._numbers)}"
                self.send(
                    WorkerStarted(0, name, job.generation, slot.member, new, 1, self.now, "", slot.node), slot.node
                )
        if is_new and name in self._wrapped:
            self.send(WorkerRegistered(name, job.slots[0].member, "i"))
            self._quorum(job)

    def _drain(self, node: str, reason: str) -> None:
        if self._hellos[node].get("draining", "") == reason:
            return
        self.hello(node, draining=reason)
        for job in [self.core.jobs[name] for name in self.core.cluster.jobs_on(node) if reason]:
            self._exit(job, next(slot.rank for slot in job.slots if slot.node == node), 143, drains=reason)
