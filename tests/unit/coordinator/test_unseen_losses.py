"""A host is lost with the head: the coordinator finds it out, and it is one fault of that host."""

from __future__ import annotations

from typing import Any

import pytest

from seamark._protocol.messages import (
    EventBeat,
    Message,
    NodeHello,
    NodeLeft,
    NodeLost,
    NodesProbed,
    PrepareJob,
    ProbeNodes,
    StopWorkers,
    StoreLost,
    StoreReady,
    WorkerExited,
    WorkersStopped,
    WorkerStarted,
)
from seamarkd.common.effects import Publish, Send
from seamarkd.coordinator.handlers.tcp_store import MOVE_RETRY
from seamarkd.coordinator.model.effects import Effect
from seamarkd.lighthouse.core import Lighthouse
from seamarkd.lighthouse.group import INTRODUCTION_TIME
from support.coordinator_bench import MOVED, STORE, Bench, places, restarted, start_all, to_the_lighthouse


class Hosts(Bench):
    """A job with its TCPStore and a rank on ``a`` and a rank on ``b``, and the free node ``c``."""

    def __init__(self, *, wrapped: bool = True, **changes: Any) -> None:
        super().__init__(nodes=0, nproc_per_node=1, min_nodes=2, max_nodes=2, **changes)
        self.introduce("abc")
        self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
        start_all(self, wrapped=wrapped)

    def introduce(self, nodes: str) -> None:
        for node in nodes:
            self.send(NodeHello(node, "i", f"tcp://{node}:1", 1, "seamark"), node.encode())

    def new_head(self, nodes: str) -> list[Effect]:
        """New daemons, which these nodes find. Returns the effects of the first tick."""
        self.core.tick(self.now)
        records = self.core.history.records
        self.now += 60.0
        restarted(self)
        self.core.history.restore(records)
        self.core.from_lighthouse(self.now, EventBeat(2, {}, {}))
        self.introduce(nodes)
        return self.core.tick(self.now)

    def answer(self, request: int, **unreachable: str) -> list[NodeLost]:
        """The answers of these agents. Returns what the lighthouse is told."""
        answers = (self.send(NodesProbed(request, node, list(others))) for node, others in unreachable.items())
        return [told for effects in answers for told in to_the_lighthouse(effects, NodeLost)]

    def stopped(self, node: str, *, unknown: bool = False) -> None:
        self.send(WorkersStopped(self.job.ranks.request, "job", self.job.generation, unknown), node.encode())

    def faults(self) -> list[tuple[str, str]]:
        return [
            (incident.failures[0].node, incident.failures[0].cause.text) for incident in self.job.incidents.incidents
        ]


def receivers(effects: list[Effect], kind: type) -> list[bytes]:
    return [effect.to for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


# --- a host that has rebooted ------------------------------------------------------------------------------


def test_the_store_moves_to_a_node_whose_workers_live_and_not_to_the_spare() -> None:
    bench = Hosts()
    bench.new_head("bca")
    bench.send(WorkerStarted(0, "job", 0, "job/1", "lives", 1, 0.0, "", "b"), b"b")
    effects = bench.send(NodeLeft("job", "a"), b"a")
    assert places(bench) == {0: "c", 1: "b"}
    assert to_the_lighthouse(effects, NodeLost) == [NodeLost("job", "a", rebooted=True, store_ended=True)]
    assert receivers(effects, PrepareJob) == [b"b"]


def test_a_new_store_on_a_node_that_the_ranks_have_left_is_not_stopped() -> None:
    bench = Hosts()
    bench.new_head("bca")
    bench.send(NodeLeft("job", "a"), b"a")
    bench.introduce("a")
    bench.now += MOVE_RETRY
    assert receivers(bench.core.tick(bench.now), PrepareJob) == [b"a"]
    effects = bench.send(StoreReady(bench.job.ranks.request, "job", "10.0.0.2", 20400, MOVED), b"a")
    assert (bench.job.tcp_store.node, receivers(effects, StopWorkers)) == ("a", [])


def test_the_lighthouse_stops_waiting_for_a_store_that_turns_out_to_run() -> None:
    bench, lighthouse = Hosts(), Lighthouse(2)
    bench.new_head("a")
    for message in to_the_lighthouse(bench.send(NodeLeft("job", "a"), b"a"), Message):
        lighthouse.handle(0.0, b"coordinator", message)
    lighthouse.tick(INTRODUCTION_TIME)
    assert lighthouse.groups["job"].quorum.store_ended
    bench.introduce("a")
    bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE), b"a")
    (told,) = to_the_lighthouse(bench.core.tick(bench.now), StoreLost)
    lighthouse.handle(INTRODUCTION_TIME, b"coordinator", told)
    assert not lighthouse.groups["job"].quorum.store_ended


@pytest.mark.parametrize("policy", ["replace", "any-failed", "min-healthy"])
def test_each_reboot_that_restarts_all_ranks_is_one_fault_of_its_host(policy: str) -> None:
    bench = Hosts(wrapped=False, policy=policy)
    for number in (1, 2):
        bench.new_head("ab")
        bench.send(NodeLeft("job", "a"), b"a")
        bench.introduce("a")
        bench.stopped("a", unknown=True)
        bench.stopped("b")
        bench.send(StoreReady(bench.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
        start_all(bench, wrapped=False)
        assert (bench.job.state, bench.faults()) == ("RUNNING", [("a", "node a has rebooted")] * number)


def test_the_fault_is_that_of_the_rebooted_host_although_a_rank_elsewhere_ended_first() -> None:
    bench = Hosts(wrapped=False)
    bench.new_head("b")
    bench.send(WorkerExited(0, "job", 0, "job/1", "i", 1, False, False, False, "", "", ["connection reset"], 0), b"b")
    bench.introduce("a")
    bench.stopped("b")
    bench.stopped("a", unknown=True)
    assert (bench.job.state, bench.faults()) == ("STARTING", [("a", "node a has rebooted")])


# --- a host that stays away --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("answers", "lost"),
    [
        pytest.param({"b": "a", "c": "a"}, True, id="no node reaches it"),
        pytest.param({"b": "a", "c": ""}, False, id="one node reaches it"),
        pytest.param({"b": "a"}, False, id="an answer is missing"),
        pytest.param({"b": "ac", "c": "ab"}, False, id="a firewall blocks all agents"),
    ],
)
def test_a_missing_host_is_lost_only_if_the_others_reach_each_other_and_not_it(
    answers: dict[str, str], lost: bool
) -> None:
    bench = Hosts()
    question, _ = bench.told(ProbeNodes, bench.new_head("bc"))
    assert question.addresses["a"] == "tcp://a:1"
    assert bench.answer(question.request, **answers) == [NodeLost("job", "a")] * lost


def test_a_host_that_introduces_itself_during_the_search_is_not_lost() -> None:
    bench = Hosts()
    question, _ = bench.told(ProbeNodes, bench.new_head("bc"))
    bench.introduce("a")
    assert bench.answer(question.request, b="a", c="a") == []


@pytest.mark.parametrize("nodes", ["abc", "b", "cd"], ids=["none is missing", "one witness", "two are missing"])
def test_no_node_is_asked_unless_one_host_is_missing_and_two_are_heard(nodes: str) -> None:
    bench = Hosts()
    assert bench.told(ProbeNodes, bench.new_head(nodes)) == []


@pytest.mark.parametrize("heard", [False, True])
def test_the_lighthouse_keeps_a_node_that_it_hears_itself(heard: bool) -> None:
    bench, lighthouse = Hosts(), Lighthouse(2)
    lighthouse.handle(0.0, b"coordinator", bench.core.cluster.roster(0.0, bench.job))
    if heard:
        lighthouse.handle(0.0, b"a", NodeHello("a", "i", "tcp://a:1", 1))
    effects = [e for node in "ab" for e in lighthouse.handle(0.0, b"coordinator", NodeLost("job", node))]
    assert sum(isinstance(effect, Publish) for effect in effects) == (0 if heard else 2)
    assert lighthouse.groups["job"].recovering is heard
