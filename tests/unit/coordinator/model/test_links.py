"""Which nodes probe each other, and which of them a job leaves because of broken links."""

from __future__ import annotations

import signal

import pytest

from seamark._protocol.messages import Cause
from seamarkd.coordinator.model.nodes.links import (
    ALL_PAIRS,
    connected,
    explained,
    leaving,
    link,
    may_be_a_link,
    probes,
    proven,
    unreachable,
)
from seamarkd.coordinator.model.nodes.placement import fill, place, waits_for
from support.job_specs import job_spec


def links(text: str) -> set[tuple[str, str]]:
    """``"ab cd"``: between a and b, and between c and d."""
    return {link(*pair) for pair in text.split()}


@pytest.mark.parametrize(
    ("nodes", "broken", "expected"),
    [
        ("abc", "", ""),
        ("abc", "ab", "b"),
        ("bac", "ab", "a"),
        ("abc", "ab ac", "a"),
        ("abc", "ab bc", "b"),
        ("abcd", "ab cd", "bd"),
        ("abcd", "ab bc cd", "bc"),
        ("abc", "ab ac bc", "bc"),
        # Links to other nodes decide which of the two has the fault, and nothing else.
        ("ab", "ab ax", "a"),
        ("ab", "ab bx", "b"),
        ("ab", "ax", ""),
        # The node with the most broken links is not in the smallest set.
        ("abcdefg", "ab ac ad be cf dg", "bcd"),
        # Two halves: the smaller one leaves.
        ("abcde", "ad ae bd be cd ce", "de"),
    ],
)
def test_the_smallest_set_of_nodes_is_removed_to_avoid_broken_links(nodes: str, broken: str, expected: str) -> None:
    assert leaving(nodes, links(broken)) == set(expected)


def test_many_broken_links_leave_nodes_that_reach_each_other() -> None:
    nodes = [f"n{number:02}" for number in range(1_000)]
    broken = {link(node, other) for node in nodes[:20] for other in nodes[20:]}
    stay = set(nodes) - leaving(nodes, broken)
    assert stay
    assert not any(node in stay and other in stay for node, other in broken)


@pytest.mark.parametrize("count", [1, 2, ALL_PAIRS])
def test_in_a_small_job_all_nodes_probe_all_others(count: int) -> None:
    nodes = [str(number) for number in range(count)]
    assert probes(nodes) == {node: [other for other in nodes if other != node] for node in nodes}


def test_in_a_large_job_few_links_are_probed_from_both_ends_and_all_of_the_suspect() -> None:
    nodes = [str(number) for number in range(1_000)]
    asked = probes(nodes, "500")
    assert asked.keys() == set(nodes)
    assert all(node in asked[other] for node, others in asked.items() for other in others)
    assert all(str((int(node) + 1) % 1_000) in others and node not in others for node, others in asked.items())
    assert len(asked.pop("500")) == 999
    assert max(map(len, asked.values())) <= 21
    assert probes(nodes, "unknown").keys() == set(nodes)


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (Cause("exception", communication=True), True),
        (Cause("exception"), False),
        (Cause("hang"), True),
        (Cause("stuck"), True),
        (Cause("exit", status=1), True),
        (Cause("signal", status=signal.SIGABRT), True),
        (Cause("signal", status=signal.SIGKILL), False),
        (Cause("node"), False),
        (Cause("store"), False),
        (Cause("injected"), False),
        (Cause("joined"), False),
    ],
)
def test_only_some_failure_causes_point_to_a_broken_link(cause: Cause, expected: bool) -> None:
    assert may_be_a_link(cause) is expected


@pytest.mark.parametrize(
    ("nodes", "broken", "staying", "expected"),
    [
        ("abc", "", "", "abc"),
        ("abc", "ab", "", "ac"),
        ("abc", "ab ac", "", "bc"),
        ("bc", "ab ac", "a", ""),
        ("bc", "ab", "a", "c"),
        ("bcd", "ab cd", "a", "c"),
    ],
)
def test_new_places_are_on_nodes_that_reach_each_other(nodes: str, broken: str, staying: str, expected: str) -> None:
    assert connected(nodes, links(broken), staying) == list(expected)


def test_a_job_is_placed_on_nodes_that_reach_each_other() -> None:
    spec = job_spec(nproc_per_node=1, min_nodes=2, max_nodes=2)
    free = dict.fromkeys("abc", 1)
    slots = place(spec, free, links("ab"))
    assert slots is not None
    assert [slot.node for slot in slots] == ["a", "c"]
    # A node without room is no reason to leave out another one.
    slots = place(spec, free | {"a": 0}, links("ab"))
    assert slots is not None
    assert [slot.node for slot in slots] == ["b", "c"]
    assert [slot.node for slot in fill(spec, slots[:1], free, 1, links("ab"))] == ["c"]
    del free["c"]
    assert place(spec, free, links("ab")) is None
    assert waits_for(spec, free, links("ab"), agent_away=False).endswith(
        "1 on a, 1 on b; a and b can't reach each other"
    )


def test_broken_links_are_named() -> None:
    broken = links("ab ac bd")
    assert unreachable(broken) == {
        "a": "can't reach b, c",
        "b": "can't reach a, d",
        "c": "can't reach a",
        "d": "can't reach b",
    }
    assert unreachable(broken, among="cd") == {"a": "can't reach c", "b": "can't reach d"}
    assert explained("abc", broken) == "a and b can't reach each other, a and c can't reach each other"


@pytest.mark.parametrize(
    ("broken", "reaching", "worked", "expected"),
    [
        ("ab", "", "", False),
        ("ab", "", "ab", True),
        ("ab", "ac", "", True),
        # Only the head's own agent reaches others: a firewall blocks the ports.
        ("ab ac bc", "a", "", False),
        # All links break at once: a new firewall.
        ("ab ac bc", "", "ab ac bc", False),
    ],
)
def test_a_firewall_is_no_broken_link(broken: str, reaching: str, worked: str, expected: bool) -> None:
    assert proven(links(broken), reaching, links(worked)) is expected
