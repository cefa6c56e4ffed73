"""The rules of the coordinator, and the steps that bring a job into a state."""

from __future__ import annotations

from typing import Any

from seamark._protocol import cause_codes
from seamark._protocol.messages import (
    RANKS,
    Acknowledged,
    Cause,
    Failure,
    FailureEvent,
    JobSpec,
    Message,
    NodeHello,
    Roster,
    StoreAddress,
    StoreReady,
    SubmitJob,
    WorkerExited,
    WorkerRegistered,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.effects import Effect, LoadPreviousRun, ToLighthouse
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.shards.resume import PreviousRun
from support.job_specs import NO_HOST_WAIT, job_spec

STORE = StoreAddress("127.0.0.1", 20002, "s0")
WORLD = 2


def spec(**changes: Any) -> JobSpec:
    return job_spec(**{"nproc_per_node": WORLD, "env": NO_HOST_WAIT} | changes)


class Bench:
    """A coordinator with its nodes, and what it said last."""

    def __init__(self, nodes: int = 1, **changes: object) -> None:
        self.core = Coordinator(1)
        self.now = 0.0
        self.spec = spec(**changes)
        self.said: list[Effect] = []
        self.earlier: PreviousRun | None = None
        """What is on the disk of the run before."""
        for node in range(nodes):
            self.hello(f"n{node}")
        self.submit()

    @property
    def job(self) -> Job:
        return self.core.jobs["job"]

    def send(self, message: Message, route: bytes = b"node") -> list[Effect]:
        self.said = self.core.handle(self.now, route, message)
        if len(self.said) == 1 and isinstance(recall := self.said[0], LoadPreviousRun):
            known = self.core.jobs.get(recall.message.spec.name)
            earlier = self.earlier or (PreviousRun(known.state, [], {}, []) if known is not None else None)
            self.said = self.core.begin(self.now, recall.to, recall.message, earlier)
        return self.said

    def hello(self, node: str = "n0", slots: int = 8) -> None:
        self.send(NodeHello(node, "i", "ipc:///a", slots))

    def submit(self) -> list[Effect]:
        return self.send(SubmitJob(1, self.spec, "once"), b"operator")

    def told[T: Message](self, kind: type[T], effects: list[Effect] | None = None) -> list[T]:
        said = self.said if effects is None else effects
        return [effect.message for effect in said if isinstance(effect, Send) and isinstance(effect.message, kind)]

    def run(self, *, wrapped: bool = True) -> None:
        self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
        self.start_workers()
        if wrapped:
            self.send(WorkerRegistered("job", "job/0", "i"))

    def start_workers(self) -> None:
        self.said = self.core.from_lighthouse(self.now, Acknowledged(self.job.ranks.roster_request))
        generation = self.job.generation
        for rank in range(WORLD):
            incarnation = f"g{generation}r{rank}"
            self.send(WorkerStarted(0, "job", generation, f"job/{rank}", incarnation, 100 + rank, 0.0, ""))

    def exit(
        self,
        rank: int,
        status: int,
        *,
        replacement: str = "",
        completed: bool = False,
        discarded: bool = False,
        route: bytes = b"node",
    ) -> list[Effect]:
        process = self.job.processes[f"job/{rank}"]
        effects = self.send(
            WorkerExited(
                0,
                "job",
                self.job.generation,
                f"job/{rank}",
                process.incarnation,
                status,
                True,
                completed,
                False,
                replacement,
                "/log",
                ["last words"],
                1 if replacement else 0,
                discarded,
            )
        )
        if replacement:
            self.send(WorkerStarted(0, "job", self.job.generation, f"job/{rank}", replacement, 200, 0.0, "old"))
        return effects

    def all_stopped(self) -> None:
        self.send(WorkersStopped(self.job.ranks.request, "job", self.job.generation))


# --- a coordinator that is restarted -----------------------------------------------------------------------


def restarted(bench: Bench) -> Bench:
    """Another coordinator with what the first one had made durable."""
    records = [(record(job), list(job.incidents.incidents)) for job in bench.core.jobs.values()]
    bench.core = Coordinator(bench.core.cluster.epoch + 1)
    bench.core.restore(bench.now, records)
    return bench


def to_the_lighthouse[T: Message](effects: list[Effect], kind: type[T]) -> list[T]:
    return [
        effect.message for effect in effects if isinstance(effect, ToLighthouse) and isinstance(effect.message, kind)
    ]


def lost_node(node: str, rank: int, sequence: int) -> FailureEvent:
    cause = Cause(kind="node", text=f"node {node} is gone", code=cause_codes.ONLY_SILENT)
    failure = Failure("lost", f"job/{rank}", f"g0r{rank}", rank, node, 0, cause, -1.0, 0.0, 0.0, "missed heartbeats")
    return FailureEvent("job", RANKS, 1, sequence, failure)


MOVED = StoreAddress("10.0.0.2", 20402, "s1")


def spread() -> Bench:
    """A job on two nodes, with its store on the first."""
    bench = Bench(nodes=2, min_nodes=1, max_nodes=2, nproc_per_node=1)
    bench.run()
    assert bench.job.tcp_store.node == "n0"
    return bench


# --- policies: places that are lost, and found -------------------------------------------------------------


def wide(nodes: int = 2, *, wrapped: bool = True, **changes: object) -> Bench:
    """A job that runs with two ranks on each of its nodes."""
    bench = Bench(nodes=nodes, **({"min_nodes": 1, "max_nodes": nodes} | changes))
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
    start_all(bench, wrapped=wrapped)
    return bench


def start_all(bench: Bench, *, wrapped: bool = True) -> None:
    bench.said = bench.core.from_lighthouse(bench.now, Acknowledged(bench.job.ranks.roster_request))
    for slot in bench.job.slots:
        incarnation = f"g{bench.job.generation}r{slot.rank}p{slot.placed}"
        known = bench.job.processes.get(slot.member)
        if known is None or known.incarnation != incarnation:
            bench.send(WorkerStarted(0, "job", bench.job.generation, slot.member, incarnation, 1, 0.0, ""))
    if wrapped:
        bench.send(WorkerRegistered("job", "job/0", "i"))


def lose_node(bench: Bench, node: str) -> list[Effect]:
    """Everything the lighthouse says about it: an event for each of its ranks."""
    lost = [slot.rank for slot in bench.job.slots if slot.node == node]
    bench.said = [
        effect
        for number, rank in enumerate(lost)
        for effect in bench.core.from_lighthouse(bench.now, lost_node(node, rank, number + 1))
    ]
    return bench.said


def rosters(effects: list[Effect]) -> list[Roster]:
    """Those to the lighthouse."""
    return [
        effect.message for effect in effects if isinstance(effect, ToLighthouse) and isinstance(effect.message, Roster)
    ]


def places(bench: Bench) -> dict[int, str]:
    return {slot.rank: slot.node for slot in bench.job.slots}


def drains(bench: Bench, node: str) -> None:
    bench.send(NodeHello(node, "i", "ipc:///a", 8, "", "spot"), node.encode())
