"""The way of a node's problems from its agent to ``seamark status``."""

from __future__ import annotations

from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import Beat, NodeHello
from seamarkd.agent.rules.state import LONGEST_PROBLEM, MOST_PROBLEMS, Node
from seamarkd.coordinator.core import Coordinator
from seamarkd.views.status import Report, assess
from support.statuses import lighthouse

HELLO = NodeHello("n", "i", "ipc:///a", 8)


def status_after_beat(coordinator: Coordinator, node: Node) -> Report:
    coordinator.handle(0.0, b"i", decode(encode(Beat("n", "i", 1, node.problems))))
    return assess(coordinator.status(0.0, 1), lighthouse())


def test_status_shows_the_problems_of_a_node_until_they_end() -> None:
    coordinator, node = Coordinator(1), Node("n", str)
    coordinator.handle(0.0, b"i", HELLO)
    node.set_problem("disk", "the disk is slow")
    node.set_problem("fan", "the fan is loud")
    node.set_problem("disk", "the disk hangs")
    report = status_after_beat(coordinator, node)
    assert (report.code, report.problems) == (1, ["node n: the disk hangs", "node n: the fan is loud"])
    assert (report.nodes[0].state, report.nodes[0].bad) == ("the disk hangs; the fan is loud", True)

    coordinator.handle(0.0, b"i", HELLO)
    assert assess(coordinator.status(0.0, 1), lighthouse()).code == 1, "an agent often introduces itself again"

    node.set_problem("disk", "")
    node.set_problem("fan", "")
    report = status_after_beat(coordinator, node)
    assert (report.code, report.nodes[0].state) == (0, "ok")


def test_a_node_reports_few_and_short_problems() -> None:
    node = Node("n", str)
    for topic in range(100):
        node.set_problem(str(topic), "x" * 10_000)
    assert [len(problem) <= LONGEST_PROBLEM for problem in node.problems] == [True] * MOST_PROBLEMS
