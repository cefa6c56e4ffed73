"""The rules of an agent, with the job and roster that its tests use."""

from __future__ import annotations

import itertools

import msgspec

from seamark._protocol.messages import (
    JobSpec,
    Message,
    Roster,
    Slot,
    StoreAddress,
    WorkerHello,
)
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import (
    Effect,
    StartWorker,
    ToCoordinator,
    ToLighthouse,
)
from seamarkd.agent.rules.state import ProcessId
from support.job_specs import job_spec

NOW = 10.0
STORE = StoreAddress("127.0.0.1", 20002, "store-0")


def spec(policy: str = "replace") -> JobSpec:
    return job_spec(nproc_per_node=2, policy=policy)


def roster(generation: int = 0, policy: str = "replace", allowance: int = 2) -> Roster:
    slots = [Slot(f"job/{rank}", rank, rank, node, 0) for rank, node in enumerate(["here", "here", "there"])]
    return Roster(
        7, "job", generation, policy, 2, slots, STORE, "127.0.0.1", 20000, -1, 30.0, 120.0, allowance, spec(policy)
    )


class Bench:
    """An agent with two started workers."""

    def __init__(self, policy: str = "replace", allowance: int = 2, wrapped: bool = True) -> None:
        numbers = itertools.count()
        self.agent = Agent("here", lambda: f"i{next(numbers)}")
        self.first = self.agent.from_coordinator(NOW, roster(policy=policy, allowance=allowance))
        for incarnation, pid in (("i0", 100), ("i1", 101)):
            self.agent.workers.started(NOW, "job", incarnation, ProcessId(pid), NOW)
        if wrapped:
            self.agent.from_worker(NOW, "i0", WorkerHello("job", "job/0", "i0", 100, True))
            self.agent.from_worker(NOW, "i1", WorkerHello("job", "job/1", "i1", 101, True))

    def die(self, incarnation: str = "i0") -> list[Effect]:
        return self.agent.workers.dying(NOW, "job", incarnation, "canary", NOW)

    def exit(self, status: int, incarnation: str = "i0") -> list[Effect]:
        return self.agent.workers.exited(NOW, "job", incarnation, status, NOW, "/log", ["tail"])


def to_lighthouse[T: Message](effects: list[Effect], kind: type[T]) -> list[T]:
    return [
        effect.message for effect in effects if isinstance(effect, ToLighthouse) and isinstance(effect.message, kind)
    ]


def to_coordinator[T: Message](effects: list[Effect], kind: type[T]) -> list[T]:
    return [
        effect.message for effect in effects if isinstance(effect, ToCoordinator) and isinstance(effect.message, kind)
    ]


def started(effects: list[Effect]) -> list[str]:
    return [effect.member for effect in effects if isinstance(effect, StartWorker)]


# --- places, and a host that goes away ---------------------------------------------------------------------


def moved(placement: int, *nodes: str, again: bool = False) -> Roster:
    """The same generation, with ranks 0, 1, ... on these nodes; with ``again`` also where they were before."""
    before = [slot.node for slot in roster().slots]
    slots = [
        Slot(f"job/{rank}", rank, rank, node, 0, placement if again or node != before[rank] else 0)
        for rank, node in enumerate(nodes)
    ]
    return msgspec.structs.replace(roster(), slots=slots, placement=placement)
