"""Warm spares: which nodes the coordinator keeps warm, when it gives them up, and when the ranks of a drain move."""

from __future__ import annotations

from typing import Any

import pytest

from seamark._protocol.messages import (
    Acknowledged,
    Beat,
    DrainNode,
    JobImports,
    KeepWarm,
    Message,
    NodeGpus,
    NodeHello,
    StopJob,
    StoreReady,
    SubmitJob,
    WarmOrder,
    WarmReport,
    WarmState,
    WorkersStopped,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.handlers.spares import RETRY_AFTER, REVIEW_INTERVAL
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.nodes.spares import MOST_JOBS, choose, wanted
from support.coordinator_bench import STORE, Bench, lose_node, places, restarted, spec, start_all


class Cluster(Bench):
    """A job with two ranks on each of its two nodes, which fill them, and free nodes."""

    def __init__(self, free: int = 1, *, wrapped: bool = True, **changes: Any) -> None:
        self.names = [f"n{number}" for number in range(2 + free)]
        super().__init__(len(self.names), **{"min_nodes": 2, "max_nodes": 2, "preload": ["torch"]} | changes)
        self.send(StoreReady(self.job.ranks.request, "job", "127.0.0.1", 20000, STORE))
        start_all(self, wrapped=wrapped)
        self.wait(1)

    def hello(self, node: str = "n0", slots: int = 2, *, reports: bool = True, **more: Any) -> None:
        self.send(NodeHello(node, "i", f"tcp://{node}:1", slots, "seamark", **more), node.encode())
        if reports:
            self.report(node)

    def report(self, node: str, state: WarmState | None = None, *, staying: bool = False) -> list[Effect]:
        return self.send(WarmReport(node, {"job": state} if state else {}, ["job"] * staying), node.encode())

    def wait(self, seconds: float) -> None:
        said: list[Effect] = []
        for _ in range(int(seconds)):
            self.now += 1.0
            for name in self.names:
                self.core.handle(self.now, name.encode(), Beat(name, "i", 1))
            said += self.core.tick(self.now)
        self.said = said

    def warm(self) -> str:
        self.wait(REVIEW_INTERVAL)
        (node,) = self.sent(KeepWarm)
        self.report(node, "ready")
        return node

    def drain(self, node: str) -> str:
        """What the command prints. Afterwards the node has said that its ranks stay."""
        (answer,) = self.told(Acknowledged, self.send(DrainNode(1, node, "why"), b"operator"))
        said = self.said
        self.hello(node, reports=False, draining="why")
        self.said = [*said, *self.report(node, staying=True)]
        return answer.note

    def sent[T: Message](self, kind: type[T]) -> dict[str, T]:
        sends = (effect for effect in self.said if isinstance(effect, Send))
        return {send.to.decode(): send.message for send in sends if isinstance(send.message, kind)}

    def ordered(self, action: str) -> set[str]:
        sends = (effect for effect in self.said if isinstance(effect, Send))
        return {send.to.decode() for send in sends if send.message == WarmOrder("job", action)}  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("variable", "leaving", "count"),
    [
        ("", 0, 1),
        ("3", 0, 3),
        ("", 2, 2),
        ("1000", 0, 8),
        ("", 500, 8),
        ("0", 1, 0),
        ("none", 0, 0),
        ("9" * 5000, 0, 8),
    ],
    ids=range(8),
)
def test_how_many_nodes_a_job_keeps_warm(variable: str, leaving: int, count: int) -> None:
    assert wanted(spec(env={"SEAMARK_WARM_NODES": variable}, preload=["torch"]), leaving) == count
    assert wanted(spec(env={"SEAMARK_WARM_NODES": variable}, preload=[]), leaving) == 0


def test_jobs_get_different_and_idle_nodes_and_no_node_has_too_many() -> None:
    assert choose("abcde", 5, used={"c": 1}, warm={"d": 1}, suspects={"e": 1}) == list("bacde")
    assert choose("a", 1, used={}, warm={"a": MOST_JOBS}, suspects={}) == []


def test_one_of_many_free_nodes_is_warmed_once_the_job_has_run_for_a_while() -> None:
    bench = Cluster(free=50)
    bench.wait(REVIEW_INTERVAL - 1)
    assert not bench.sent(KeepWarm)
    bench.wait(1)
    assert bench.sent(KeepWarm) == {"n51": KeepWarm("job", bench.spec, "127.0.0.1")}
    assert bench.ordered("tell-imports") == {"n1"}
    bench.send(JobImports("job", "packed"), b"n1")
    assert bench.sent(KeepWarm)["n51"].imports == "packed"
    bench.report("n51", "ready")
    bench.wait(100)
    assert not bench.sent(KeepWarm)
    assert not bench.sent(WarmOrder)


def test_the_question_for_the_imports_is_repeated_and_the_order_names_the_gpus() -> None:
    bench = Cluster()
    bench.hello("n2", gpus=NodeGpus(["4", "5"], ["CUDA_VISIBLE_DEVICES"]))
    bench.wait(REVIEW_INTERVAL)
    assert bench.sent(KeepWarm)["n2"].gpus == ["4", "5"]
    bench.wait(REVIEW_INTERVAL)
    assert bench.ordered("tell-imports") == {"n1"}


def test_a_lost_node_is_replaced_by_the_warm_one_and_another_is_warmed() -> None:
    bench = Cluster(free=3)
    warm = bench.warm()
    lose_node(bench, "n1")
    assert places(bench) == {0: "n0", 1: "n0", 2: warm, 3: warm}
    bench.report(warm, "ready")
    assert not bench.sent(WarmOrder), "the roster is on its way there"
    bench.names.remove("n1")
    bench.wait(1)
    assert bench.warm() == "n3"


def test_at_a_restart_of_all_the_warm_node_gets_the_ranks_of_the_one_that_has_left() -> None:
    bench = Cluster(free=2, wrapped=False)
    warm = bench.warm()
    lose_node(bench, "n0")
    bench.send(WorkersStopped(bench.job.ranks.request, "job", 0), b"n1")
    assert places(bench) == {0: warm, 1: warm, 2: "n1", 3: "n1"}


def test_a_warm_node_is_free_for_another_job_and_is_given_up_then() -> None:
    bench = Cluster()
    bench.warm()
    bench.send(SubmitJob(2, spec(name="other"), "other"), b"operator")
    assert {slot.node for slot in bench.core.jobs["other"].slots} == {"n2"}
    bench.wait(1)
    assert bench.ordered("give-up") == {"n2"}


@pytest.mark.parametrize("change", [{"draining": "why"}, {"unhealthy": "why"}])
def test_a_node_that_takes_no_jobs_is_given_up(change: dict[str, str]) -> None:
    bench = Cluster()
    bench.warm()
    bench.hello("n2", reports=False, **change)
    bench.wait(1)
    assert bench.ordered("give-up") == {"n2"}


def test_the_end_of_the_job_gives_up_its_warm_node() -> None:
    bench = Cluster()
    bench.warm()
    bench.send(StopJob(7, "job", "enough"), b"operator")
    assert bench.ordered("give-up") == {"n2"}
    bench.report("n2", "ready")
    assert bench.ordered("give-up") == {"n2"}, "the first order was lost"


def test_a_failed_keeper_costs_the_job_nothing_and_its_node_is_tried_much_later() -> None:
    bench = Cluster()
    bench.warm()
    bench.report("n2", "failed")
    bench.wait(RETRY_AFTER - 1)
    assert not bench.sent(KeepWarm)
    assert (bench.job.state, bench.job.process_restarts, bench.job.texts.notice) == ("RUNNING", 0, "")
    assert bench.warm() == "n2"


def test_a_restarted_coordinator_keeps_one_warm_keeper_and_gives_up_the_rest() -> None:
    bench = Cluster(free=2)
    restarted(bench)
    for name in bench.names:
        bench.hello(name)
    bench.report("n2", "ready")
    assert bench.sent(KeepWarm).keys() == {"n2"}, "the agent compares the job with that of its keeper"
    bench.report("n3", "ready")
    assert bench.ordered("give-up") == {"n3"}
    bench.send(WarmReport("n3", {"unknown": "ready"}), b"n3")
    assert bench.sent(WarmOrder) == {"n3": WarmOrder("unknown", "give-up")}


def test_a_node_that_the_job_can_not_use_is_not_sent_the_job_whatever_it_reports() -> None:
    bench = Cluster(free=0)
    bench.hello("small", slots=1)
    bench.core.handle(bench.now, b"guest", NodeHello("guest", "i", "ipc:///guest", 64, "seamark"), "guest")
    for node in ("small", "guest"):
        bench.report(node, "ready")
        assert (bench.sent(KeepWarm), bench.ordered("give-up")) == ({}, {node})


def test_an_order_that_was_lost_with_a_connection_is_given_again() -> None:
    bench = Cluster()
    bench.wait(REVIEW_INTERVAL)
    bench.hello("n2")
    bench.wait(1)
    assert bench.sent(KeepWarm).keys() == {"n2"}


def test_a_drain_lets_the_ranks_stay_until_the_next_node_is_ready() -> None:
    bench = Cluster(free=2)
    assert bench.drain("n1") == (
        "job job: ranks 2, 3 move to n3 once that node has imported the job's modules; the job trains until then"
    )
    assert bench.sent(KeepWarm).keys() == {"n3"}
    assert not bench.ordered("move")
    assert bench.job.texts.sentence == "node n1 drains: why; the job trains until n3 has imported its modules"
    bench.report("n3", "starting")
    bench.wait(20)
    assert not bench.ordered("move")
    bench.report("n3", "ready")
    assert bench.ordered("move") == {"n1"}
    lose_node(bench, "n1")
    assert (places(bench)[3], bench.job.process_restarts) == ("n3", 0)


def test_with_a_warm_node_the_ranks_move_at_once() -> None:
    bench = Cluster()
    bench.warm()
    assert bench.drain("n1") == "job job: ranks 2, 3 move to n2"
    assert bench.ordered("move") == {"n1"}


def test_two_nodes_that_drain_get_two_warm_ones_and_move_together() -> None:
    bench = Cluster(free=3)
    assert "to n4 " in bench.drain("n0")
    assert "to n3 " in bench.drain("n1")
    bench.report("n4", "ready")
    assert not bench.ordered("move")
    bench.report("n3", "ready")
    assert bench.ordered("move") == {"n0", "n1"}


def test_a_drain_stops_waiting_when_the_only_free_node_fails() -> None:
    bench = Cluster()
    bench.drain("n1")
    bench.report("n2", "failed")
    assert bench.ordered("move") == {"n1"}


def test_after_undrain_the_job_runs_as_before() -> None:
    bench = Cluster()
    bench.drain("n1")
    bench.hello("n1")
    bench.report("n2", "ready")
    assert not bench.ordered("move")
    assert bench.job.texts.sentence == "runs"


NOWHERE = "have nowhere to go, because no other node has 2 free slots: the job"


@pytest.mark.parametrize(
    ("free", "changes", "sentence"),
    [
        (0, {}, f"{NOWHERE} is paused until one has, or until seamark undrain n1"),
        (0, {"min_nodes": 1}, f"{NOWHERE} continues with 1 node"),
        (1, {"min_nodes": 1, "policy": "min-healthy"}, "end, and the job continues with 1 node (--restart-policy"),
        (1, {"env": {"SEAMARK_WARM_NODES": "0"}}, "move to n2"),
    ],
)
def test_ranks_that_have_nothing_to_wait_for_leave_at_once(free: int, changes: dict[str, Any], sentence: str) -> None:
    bench = Cluster(free, **changes)
    assert bench.drain("n1").startswith(f"job job: ranks 2, 3 {sentence}")
    assert bench.ordered("move") == {"n1"}


def test_one_free_node_is_not_promised_to_two_jobs() -> None:
    bench = Cluster(free=0)
    bench.hello("n1", slots=4)
    bench.send(SubmitJob(2, spec(name="other"), "other"), b"operator")
    bench.hello("n2")
    first, second = bench.drain("n1").splitlines()
    assert "move to n2" in first
    assert second.startswith("job other: ranks 0, 1 have nowhere to go")
