"""The state of each node: what changes it, since when it holds, and which faults count."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    Acknowledged,
    Beat,
    Cause,
    Failure,
    ForgetNode,
    Incident,
    NodeEvent,
    NodeHello,
    Refused,
)
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.node_history import LEFT_SHOWN, MANY_SILENT, SHUT_DOWN, SILENT
from seamarkd.coordinator.model.cluster import NODE_SILENT
from seamarkd.coordinator.model.nodes.node_states import (
    DAY,
    DAYS_COUNTED,
    DRAIN_FOR_QUARANTINE,
    NodeRecord,
    absent_state,
    begins_fault,
    present_state,
    recent_faults,
    with_fault,
)
from support.coordinator_bench import drains, lose_node, lost_node, wide

NEW = NodeRecord("up", "", 0.0, 8, address="tcp://h:1", events=[NodeEvent(0.0, "up", "")])


def test_a_node_that_can_not_reach_another_one_stays_up() -> None:
    assert present_state("", "", 0, "can't reach b") == ("up", "can't reach b")
    assert present_state("", "disk: full", 0, "can't reach b") == ("unhealthy", "disk: full")


@pytest.mark.parametrize(
    ("draining", "unhealthy", "used", "expected"),
    [
        ("", "", 0, ("up", "")),
        ("", "", 8, ("up", "")),
        ("", "disk: full", 8, ("unhealthy", "disk: full")),
        ("new driver", "", 8, ("draining", "new driver")),
        ("new driver", "", 0, ("drained", "new driver")),
        ("new driver", "disk: full", 0, ("drained", "new driver")),
    ],
)
def test_the_state_of_a_live_node_follows_from_its_drain_and_health(
    draining: str, unhealthy: str, used: int, expected: tuple[str, str]
) -> None:
    assert present_state(draining, unhealthy, used) == expected


@pytest.mark.parametrize(
    ("before", "reason", "expected"),
    [
        ("up", "", ("lost", "silent")),
        ("unhealthy", "disk: full", ("lost", "silent; before that: disk: full")),
        ("draining", "new driver", ("left", "new driver")),
        ("drained", "new driver", ("left", "new driver")),
    ],
)
def test_a_silent_node_is_lost_unless_it_was_draining(before: str, reason: str, expected: tuple[str, str]) -> None:
    assert absent_state(NodeRecord(before, reason, 0.0), "silent") == expected


def failure(member: int, node: str = "a", kind: Any = "signal", *, communication: bool = False) -> Failure:
    cause = Cause(kind=kind, communication=communication)
    return Failure("lost", f"j/{member}", f"i{member}", member, node, 0, cause, -1.0, 1.0, 1.0, "agent")


@pytest.mark.parametrize(
    ("earlier", "new", "expected"),
    [
        ([], failure(0), True),
        ([], failure(0, kind="hang"), True),
        ([failure(0)], failure(1), False),
        ([failure(0)], failure(1, "b"), True),
        ([failure(0, communication=True)], failure(1), True),
        ([], failure(0, communication=True), False),
        ([], failure(0, kind="node"), False),
        ([], failure(0, kind="joined"), False),
        ([], failure(0, kind="injected"), False),
        ([], failure(-1, "", "store"), False),
    ],
)
def test_a_failure_counts_as_a_node_fault_only_if_it_is_no_consequence(
    earlier: list[Failure], new: Failure, expected: bool
) -> None:
    incident = Incident(1, "ranks", 0, [*earlier, new], [], -1, -1.0, [], {}, {}, [])
    assert begins_fault(incident, new) is expected


def test_faults_count_for_seven_days_and_take_no_more_room() -> None:
    faults: dict[int, int] = {}
    for day in range(30):
        for _ in range(day):
            faults = with_fault(faults, day * DAY + 5.0)
    assert len(faults) == DAYS_COUNTED
    assert recent_faults(faults, 29 * DAY) == sum(range(23, 30))
    assert recent_faults(faults, 31 * DAY) == sum(range(25, 30))
    assert recent_faults(faults, 36 * DAY) == 0


class Suite:
    """A coordinator and its nodes, which beat as long as they are in ``beating``."""

    def __init__(self, *nodes: str, records: dict[str, NodeRecord] | None = None) -> None:
        self.core = Coordinator(1)
        self.core.history.restore(records or {})
        self.now = 0.0
        self.beating = set(nodes)
        for node in nodes:
            self.hello(node)
        self.core.tick(self.now)

    def hello(self, node: str, **more: str) -> None:
        self.beating.add(node)
        self.core.handle(self.now, node.encode(), NodeHello(node, "i", "tcp://h:1", 8, **more))

    def wait(self, seconds: float) -> None:
        """Lets time pass second by second."""
        for _ in range(int(seconds)):
            self.now += 1.0
            for node in self.beating:
                self.core.handle(self.now, node.encode(), Beat(node, "i", 1))
            self.core.tick(self.now)

    def forget(self, node: str) -> str:
        """The reason of a refusal; empty if the node was removed."""
        (effect,) = self.core.handle(self.now, b"operator", ForgetNode(1, node))
        assert isinstance(effect, Send)
        if isinstance(effect.message, Acknowledged):
            return ""
        assert isinstance(effect.message, Refused)
        return effect.message.reason

    def states(self) -> dict[str, tuple[str, str, float]]:
        status = self.core.status(self.now, 1)
        return {node.node: (node.state, node.reason, node.since) for node in (*status.nodes, *status.absent_nodes)}


def test_a_silent_node_is_lost_since_its_last_heartbeat_until_it_is_back() -> None:
    suite = Suite("a", "b")
    suite.wait(5.0)
    suite.beating.discard("b")
    suite.wait(NODE_SILENT - 1.0)
    assert suite.states()["b"] == ("up", "", 0.0)
    suite.wait(3 * DAY / 3_600)
    assert suite.states() == {"a": ("up", "", 0.0), "b": ("lost", SILENT, 5.0)}
    status = suite.core.status(suite.now, 1)
    assert ([node.node for node in status.nodes], status.absent_nodes[0].faults) == (["a"], 1)
    suite.hello("b")
    assert suite.states()["b"] == ("up", "", suite.now)


def test_a_change_of_the_reason_alone_is_no_change_of_the_state() -> None:
    suite = Suite("a")
    suite.wait(5.0)
    suite.hello("a", unhealthy="disk: 200 MiB left")
    assert suite.states()["a"] == ("unhealthy", "disk: 200 MiB left", 5.0)
    suite.wait(5.0)
    suite.hello("a", unhealthy="disk: 100 MiB left")
    assert suite.states()["a"] == ("unhealthy", "disk: 100 MiB left", 5.0)


def test_a_node_that_drains_and_is_silent_has_left_and_is_shown_for_a_day() -> None:
    suite = Suite("a", "b")
    suite.hello("b", draining="new driver")
    assert suite.states()["b"] == ("drained", "new driver", 0.0)
    suite.beating.discard("b")
    suite.wait(NODE_SILENT + 1.0)
    assert suite.states()["b"] == ("left", "new driver", 0.0)
    suite.now = LEFT_SHOWN + 1.0
    suite.wait(1.0)
    assert suite.states().keys() == {"a"}
    suite.now = DAYS_COUNTED * DAY + 1.0
    suite.wait(1.0)
    assert suite.core.history.records.keys() == {"a"}


def test_many_nodes_that_are_silent_at_once_have_time_to_come_back() -> None:
    suite = Suite("a", "b", "c", "d")
    suite.beating -= {"b", "c"}
    suite.wait(MANY_SILENT - 1.0)
    assert {state for state, _, _ in suite.states().values()} == {"up"}
    assert suite.forget("c") == "", "a person may know more"
    suite.hello("c")
    suite.beating.discard("c")
    suite.wait(2.0)
    assert [suite.states()[node][0] for node in "abcd"] == ["up", "lost", "up", "up"]


def test_a_coordinator_that_was_stopped_blames_no_node() -> None:
    suite = Suite("a")
    suite.now += 3_600.0
    suite.core.tick(suite.now)
    assert suite.states()["a"][0] == "up"


def test_after_a_restart_lost_nodes_stay_lost_and_others_are_missed() -> None:
    first = Suite("a", "b", "c", "d")
    first.beating.discard("b")
    first.wait(NODE_SILENT + 1.0)
    again = Suite("a", "d", records=first.core.history.records)
    assert again.states()["b"] == ("lost", SILENT, 0.0)
    assert "c" not in again.states(), "it may not have found the new coordinator yet"
    again.wait(NODE_SILENT + 1.0)
    assert again.states()["c"][:2] == ("lost", SILENT)


def test_after_an_orderly_shutdown_absent_nodes_have_left_and_lost_ones_stay_lost() -> None:
    first = Suite("a", "b", "c")
    first.beating.discard("b")
    first.wait(NODE_SILENT + 1.0)
    first.core.history.release(first.now)
    first.wait(1.0)
    again = Suite("a", records=first.core.history.records)
    again.wait(NODE_SILENT + 1.0)
    states = {node: (state, reason) for node, (state, reason, _) in again.states().items()}
    assert states == {"a": ("up", ""), "b": ("lost", SILENT), "c": ("left", SHUT_DOWN)}


def test_a_lost_node_is_removed_by_name_and_a_living_one_is_not() -> None:
    suite = Suite("a", "b")
    assert "node a is not lost: its last heartbeat came 0.0 s ago" in suite.forget("a")
    assert suite.forget("x") == "there is no node x here; these are lost or have left: none"
    suite.beating.discard("b")
    suite.wait(NODE_SILENT + 1.0)
    assert "these are lost or have left: b" in suite.forget("x")
    suite.core.history.take_unsaved()
    assert suite.forget("b") == ""
    assert (suite.states().keys(), suite.core.history.take_unsaved()) == ({"a"}, {"b": None})
    suite.wait(NODE_SILENT + 1.0)
    assert suite.states().keys() == {"a"}
    suite.hello("b")
    assert suite.states()["b"][0] == "up"


def test_a_silent_node_of_a_guest_is_not_recorded_as_lost() -> None:
    suite = Suite("a")
    suite.core.handle(0.0, b"g", NodeHello("user-1", "i", "ipc:///g", 8), "user-1")
    suite.wait(NODE_SILENT + 1.0)
    assert suite.core.history.records.keys() == {"a"}
    assert suite.forget("user-1") == "", "it can be removed all the same"


def test_only_changes_are_written_and_again_if_that_failed() -> None:
    suite = Suite("a")
    history = suite.core.history
    changed = history.take_unsaved()
    assert changed == {"a": NEW}
    suite.wait(5.0)
    assert not history.has_unsaved
    history.not_saved(changed)
    assert history.take_unsaved() == changed


def test_a_fault_of_a_node_that_drains_does_not_count() -> None:
    suite = Suite("a", "b")
    suite.hello("b", draining="new driver")
    suite.core.tick(0.0)
    for node in ("a", "b", "unknown"):
        suite.core.history.faulted(0.0, node)
    assert [suite.core.history.records[node].faults for node in "ab"] == [{0: 1}, {}]
    assert replace(suite.core.history.records["a"], faults={}) == NEW


def test_a_node_that_is_lost_with_ranks_is_named_at_once_with_their_job() -> None:
    bench = wide(2)
    lose_node(bench, "n1")
    status = bench.core.status(bench.now, 1)
    assert [node.node for node in status.nodes] == ["n0"]
    (lost,) = status.absent_nodes
    assert (lost.node, lost.state, lost.faults) == ("n1", "lost", 1)
    assert lost.reason == "sends no heartbeat; it ran ranks of job"


def test_ranks_that_leave_a_draining_node_are_no_loss_of_it() -> None:
    bench = wide(2)
    drains(bench, "n1")
    event = lost_node("n1", 2, 1)
    bench.core.from_lighthouse(bench.now, replace(event, failure=replace(event.failure, detector="canary")))
    status = bench.core.status(bench.now, 1)
    assert [(node.node, node.state, node.faults) for node in status.nodes] == [("n0", "up", 0), ("n1", "drained", 0)]


def test_a_killed_rank_is_one_fault_of_its_node_however_often_it_is_reported() -> None:
    bench = wide(2)
    bench.core.tick(bench.now)
    event = lost_node("n1", 2, 1)
    for sequence in (1, 2):
        killed = replace(event.failure, cause=Cause(kind="signal", status=9), detector="canary")
        bench.core.from_lighthouse(bench.now, replace(event, sequence=sequence, failure=killed))
    assert [node.faults for node in bench.core.status(bench.now, 1).nodes] == [0, 1]


def test_only_the_drain_of_an_operator_is_shown_instead_of_a_quarantine() -> None:
    assert present_state(DRAIN_FOR_QUARANTINE, "", 8, quarantine="crashes") == ("quarantined", "crashes")
    assert present_state("new driver", "", 8, quarantine="crashes") == ("draining", "new driver")
