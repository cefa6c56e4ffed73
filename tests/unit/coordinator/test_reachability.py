"""Two nodes can't reach each other: the coordinator finds out after a fault of a job, and moves its ranks."""

from __future__ import annotations

from typing import Any

import pytest

from seamark._protocol.messages import (
    RANKS,
    Beat,
    Cause,
    EventBeat,
    Failure,
    FailureEvent,
    MemberLost,
    NodeHello,
    NodesProbed,
    PrepareJob,
    ProbeNodes,
    Roster,
    StopWorkers,
    StoreAddress,
    StoreReady,
    WorkerExited,
    WorkersStopped,
)
from seamarkd.common.detectors import CUT_OFF
from seamarkd.common.effects import Send
from seamarkd.coordinator.handlers.reachability import FIREWALL, PATIENCE, PAUSE, RECHECK
from seamarkd.coordinator.model.effects import Effect, NotifyFollowers
from support.coordinator_bench import Bench, places, rosters, start_all, to_the_lighthouse

PEER_GONE = Cause("exception", text="RuntimeError: Connection closed by peer", communication=True)


class Hosts(Bench):
    """A job with a rank on ``a`` and one on ``b``, and the free node ``c``.

    Attributes:
        sequence: the last event of the lighthouse.
    """

    def __init__(self, nodes: str = "abc", *, wrapped: bool = True, **changes: Any) -> None:
        self.sequence = 0
        super().__init__(nodes=0, **{"nproc_per_node": 1, "min_nodes": 2, "max_nodes": 2} | changes)
        for node in nodes:
            self.introduce(node)
        self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, StoreAddress("127.0.0.1", 20002, "s0")))
        start_all(self, wrapped=wrapped)
        assert (self.job.state, places(self)) == ("RUNNING", {0: "a", 1: "b"})

    def introduce(self, node: str) -> None:
        self.send(NodeHello(node, "i", f"tcp://{node}:1", 1), node.encode())

    def beat(self, nodes: str = "abc") -> None:
        for node in nodes:
            self.send(Beat(node, "i", 1), node.encode())

    def fail(self, cause: Cause = PEER_GONE, **changes: Any) -> dict[str, dict[str, str]]:
        """A fault of rank 0. Returns the questions that follow: by agent, the addresses that it probes."""
        self.sequence += 1
        known = {"kind": "faulted", "node": "a", "detector": "wrapper", "rank": 0, "iteration": self.job.iteration}
        at = {"occurred_at": self.now, "detected_at": self.now, "published_at": self.now}
        who = {"member": "job/0", "incarnation": f"i{self.sequence}", "cause": cause}
        event = FailureEvent("job", RANKS, 1, self.sequence, Failure(**known | at | who | changes))
        self.said = self.core.from_lighthouse(self.now, event)
        return asked(self.said)

    def answer(self, **unreachable: str) -> list[Effect]:
        """The answers of these agents to the last question."""
        request = max(self.core._reachability._questions)
        return [
            effect
            for node, others in unreachable.items()
            for effect in self.send(NodesProbed(request, node, list(others)), node.encode())
        ]

    def reasons(self) -> dict[str, str]:
        return {node.node: node.reason for node in self.core.status(self.now, 1).nodes if node.reason}


def asked(effects: list[Effect]) -> dict[str, dict[str, str]]:
    return {
        effect.to.decode(): effect.message.addresses
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, ProbeNodes)
    }


def stopped(effects: list[Effect]) -> list[str]:
    return [
        effect.to.decode() for effect in effects if isinstance(effect, Send) and isinstance(effect.message, StopWorkers)
    ]


def test_after_a_fault_the_nodes_of_the_job_and_free_ones_probe_each_other() -> None:
    hosts = Hosts()
    address = {node: f"tcp://{node}:1" for node in "abc"}
    everyone = {node: {other: at for other, at in address.items() if other != node} for node in "abc"}
    assert hosts.fail(Cause("exception", text="ValueError: own")) == {}
    assert hosts.fail() == everyone
    assert hosts.fail() == {}, "one question at a time"
    hosts.now += PAUSE
    hosts.beat()
    assert hosts.fail(Cause("hang")) == everyone


def test_independent_jobs_are_not_asked_to_probe() -> None:
    assert Hosts(independent=True).fail() == {}


@pytest.mark.parametrize("told", [{"a": "b", "b": "a", "c": ""}, {"a": "", "b": "a", "c": ""}])
def test_ranks_move_to_a_free_node_that_is_reached(told: dict[str, str]) -> None:
    """One end that can't connect is enough."""
    hosts = Hosts()
    hosts.fail()
    effects = hosts.answer(**told)
    why = "node b can't reach a"
    (loss,) = to_the_lighthouse(effects, MemberLost)
    assert (loss.member, loss.node, loss.cause, loss.detector) == ("job/1", "b", Cause("node", text=why), CUT_OFF)
    (roster,) = rosters(effects)
    assert {slot.rank: slot.node for slot in roster.slots} == places(hosts) == {0: "a", 1: "c"}
    kinds = [type(effect.message) for effect in effects if hasattr(effect, "message")]
    assert kinds.index(MemberLost) < kinds.index(Roster), "the loss is of the earlier place"
    assert stopped(effects) == ["b"]
    assert hosts.job.texts.sentence == f"{why}; rank 1 starts on c"
    assert hosts.job.incidents.incidents[-1].failures[0].cause.text == why
    hosts.core.tick(hosts.now)
    assert hosts.reasons() == {"a": "can't reach b", "b": "can't reach a"}
    # The lighthouse publishes the loss that it was told.
    hosts.fail(loss.cause, kind="lost", member="job/1", incarnation=loss.incarnation, node="b", detector=CUT_OFF)
    assert places(hosts) == {0: "a", 1: "c"}
    assert "b" in hosts.core.nodes, "it stays up for other jobs"


def test_nothing_moves_if_all_reach_each_other_or_a_free_node_is_cut_off() -> None:
    hosts = Hosts()
    hosts.fail()
    assert hosts.answer(a="", b="", c="") == []
    hosts.now += PAUSE
    hosts.beat()
    hosts.fail()
    assert hosts.answer(a="c", b="", c="a") == []
    assert places(hosts) == {0: "a", 1: "b"}


def test_a_dead_node_is_left_to_the_lighthouse() -> None:
    hosts = Hosts()
    hosts.fail()
    hosts.now += PATIENCE
    hosts.beat("ac")
    assert hosts.answer(a="b", c="b") == []
    assert to_the_lighthouse(hosts.core.tick(hosts.now), MemberLost) == []
    assert places(hosts) == {0: "a", 1: "b"}


def test_the_node_with_the_fault_leaves_and_the_store_with_it() -> None:
    """Node ``a`` has the store and reaches no other node."""
    hosts = Hosts()
    hosts.fail()
    effects = hosts.answer(a="bc", b="a", c="a")
    assert places(hosts) == {0: "c", 1: "b"}
    orders = [effect for effect in effects if isinstance(effect, Send) and isinstance(effect.message, PrepareJob)]
    assert [(order.to, order.message.store) for order in orders] == [(b"c", True)]
    assert stopped(effects) == [], "its store is needed until there is another one"
    moved = StoreReady(hosts.job.ranks.request, "job", "127.0.0.3", 20000, StoreAddress("127.0.0.3", 20002, "s1"))
    assert stopped(hosts.send(moved, b"c")) == ["a"]


def test_without_a_free_node_the_job_waits_until_the_link_works_again() -> None:
    hosts = Hosts("ab")
    hosts.fail()
    hosts.answer(a="", b="")
    hosts.now += PAUSE
    hosts.beat("ab")
    hosts.fail()
    hosts.answer(a="b", b="a")
    assert places(hosts) == {0: "a"}
    assert hosts.job.texts.sentence == "node b can't reach a; no other node has room for its ranks"
    for later in (1.0, 4.0):
        hosts.now += later
        hosts.core.from_lighthouse(hosts.now, EventBeat(1, {}, {"job": "waits for 2 ranks"}))
    assert hosts.job.texts.sentence == "waits for 2 ranks; a and b can't reach each other"
    hosts.now += RECHECK
    hosts.beat("ab")
    assert asked(hosts.core.tick(hosts.now)) == {"a": {"b": "tcp://b:1"}, "b": {"a": "tcp://a:1"}}
    hosts.answer(a="", b="a")
    assert rosters(hosts.core.tick(hosts.now)) == []
    hosts.now += RECHECK
    hosts.beat("ab")
    hosts.core.tick(hosts.now)
    hosts.answer(a="", b="")
    (roster,) = rosters(hosts.core.tick(hosts.now))
    assert {slot.rank: slot.node for slot in roster.slots} == {0: "a", 1: "b"}
    assert hosts.reasons() == {}


@pytest.mark.parametrize(
    ("nodes", "told"),
    [
        ("abc", {"a": "bc", "b": "ac", "c": "ab"}),
        # The head runs node a.
        ("abc", {"a": "", "b": "ac", "c": "ab"}),
        ("ab", {"a": "b", "b": "a"}),
    ],
)
def test_nothing_moves_if_a_firewall_may_block_the_agents(nodes: str, told: dict[str, str]) -> None:
    hosts = Hosts(nodes)
    hosts.fail()
    effects = hosts.answer(**told)
    assert NotifyFollowers("job") in effects
    assert to_the_lighthouse(effects, MemberLost) == rosters(effects) == []
    assert (hosts.job.state, places(hosts)) == ("RUNNING", {0: "a", 1: "b"})
    assert hosts.job.texts.notice == f"after a failure, a and b can't reach each other{FIREWALL}"
    assert hosts.reasons() == {}
    assert hosts.core.cluster.links == set(), "a restart uses the same nodes"
    hosts.now += PAUSE
    hosts.beat(nodes)
    hosts.fail()
    hosts.answer(**dict.fromkeys(nodes, ""))
    assert hosts.job.texts.notice == ""


@pytest.mark.parametrize("late", [False, True])
def test_a_plain_job_starts_again_on_nodes_that_reach_each_other(late: bool) -> None:
    """``late``: the workers run again on the same nodes when the answers arrive."""
    hosts = Hosts(wrapped=False, policy="any-failed", max_restarts=1)
    timed_out = Cause("exit", status=1, text="exit code 1")
    hosts.fail(timed_out, kind="lost", incarnation="g0r0p0")
    exited = WorkerExited(0, "job", 0, "job/0", "g0r0p0", 1, False, False, False, "", "/log", ["timed out"], 0)
    hosts.send(exited, b"a")
    assert hosts.job.state == "RESTARTING"

    def all_stopped() -> None:
        for node in "ab":
            hosts.send(WorkersStopped(hosts.job.ranks.request, "job", hosts.job.generation), node.encode())
        hosts.now += 1.0
        hosts.beat()
        hosts.core.tick(hosts.now)

    if late:
        all_stopped()
        start_all(hosts, wrapped=False)
        assert places(hosts) == {0: "a", 1: "b"}
    hosts.answer(a="b", b="a", c="")
    assert hosts.job.state == "RESTARTING", "the move is not charged"
    all_stopped()
    assert (hosts.job.state, places(hosts)) == ("STARTING", {0: "a", 1: "c"})
    assert hosts.job.incidents.incidents[-1].failures[0].cause.text == "node b can't reach a"


def test_the_broken_link_is_named_although_the_rank_of_the_node_that_is_left_has_failed_already() -> None:
    hosts = Hosts(wrapped=False, policy="any-failed", max_restarts=1)
    timed_out = Cause("exit", status=1, text="exit code 1")
    hosts.fail(timed_out, kind="lost", member="job/1", rank=1, node="b", incarnation="g0r1p0")
    hosts.send(WorkerExited(0, "job", 0, "job/1", "g0r1p0", 1, False, False, False, "", "/log", ["timed out"], 0), b"b")
    assert hosts.job.state == "RESTARTING"
    hosts.answer(a="b", b="a", c="")
    assert hosts.job.incidents.incidents[-1].failures[0].cause.text == "node b can't reach a"
