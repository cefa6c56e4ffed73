"""What missed heartbeats mean: when a node is probed, suspected or declared lost."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import NodeHello, NodesProbed, ProbeNodes
from seamarkd.common.effects import Effect, Probe, Send, Wake
from seamarkd.lighthouse.nodes import AGENT_GRACE, BEAT_INTERVAL, PROBED_TOGETHER, RETURN_GRACE, NodeWatch
from seamarkd.lighthouse.suspicion import SLOWER_BEATS


def watch(*nodes: str, at: float = 0.0) -> NodeWatch:
    watched = NodeWatch()
    for node in nodes:
        watched.hello(at, b"r-" + node.encode(), NodeHello(node, "i", f"tcp://{node}:1", 8, "seamark"))
    return watched


def beat_all_but(watched: NodeWatch, silent: str, now: float) -> None:
    for node in watched.nodes:
        if node != silent:
            assert watched.beat(now, node, "i", b"r-" + node.encode())


MANY, SLOW_INTERVAL = SLOWER_BEATS[-1]
FOUR = ("a", "b", "c", "d")


def probes(effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if isinstance(effect, Probe)]


def test_three_missed_beats_are_probed_once_and_five_are_a_lost_host() -> None:
    watched = watch(*FOUR)
    beat_all_but(watched, "a", 0.35)
    effects, lost = watched.tick(0.31)
    assert (probes(effects), lost) == ([Probe("a", "tcp://a:1")], [])
    (wake,) = (effect for effect in effects if isinstance(effect, Wake))
    assert 0.31 + wake.after == pytest.approx(5 * BEAT_INTERVAL, abs=0.002), "looked at again at the very deadline"
    assert watched.tick(0.4) == ([], [])
    watched.probed("a", "i", "silent")
    beat_all_but(watched, "a", 0.5)
    assert watched.tick(5 * BEAT_INTERVAL + 0.01) == ([], ["a"])
    assert "a" not in watched.nodes


@pytest.mark.parametrize("interval", [0.02, 3.0])
def test_a_node_is_never_declared_lost_in_the_tick_that_probes_it(interval: float) -> None:
    """Also where five beats are over between two looks."""
    watched = NodeWatch(beat_interval=interval)
    for node in FOUR:
        watched.hello(0.0, b"r-" + node.encode(), NodeHello(node, "i", f"tcp://{node}:1", 8))
    now = 6 * interval
    beat_all_but(watched, "a", now)
    effects, lost = watched.tick(now)
    assert (probes(effects), lost) == ([Probe("a", "tcp://a:1")], [])
    (wake,) = (effect for effect in effects if isinstance(effect, Wake))
    beat_all_but(watched, "a", now + wake.after)
    assert watched.tick(now + wake.after)[1] == ["a"]


def test_a_refused_probe_means_that_only_the_agent_is_down() -> None:
    watched = watch(*FOUR)
    watched.tick(0.31)
    watched.probed("a", "i", "refused")
    for step in range(1, int(AGENT_GRACE / BEAT_INTERVAL)):
        beat_all_but(watched, "a", step * BEAT_INTERVAL)
        assert watched.tick(step * BEAT_INTERVAL)[1] == []
    beat_all_but(watched, "a", AGENT_GRACE + 0.1)
    assert watched.tick(AGENT_GRACE + 0.1)[1] == ["a"]


def test_a_host_that_another_node_reaches_is_only_cut_off() -> None:
    watched = watch(*FOUR)
    beat_all_but(watched, "a", 0.3)
    questions = [effect for effect in watched.tick(0.31)[0] if isinstance(effect, Send)]
    assert questions == [Send(b"r-" + node.encode(), ProbeNodes(1, {"a": "tcp://a:1"})) for node in "bcd"]
    watched.probed_by_others(NodesProbed(0, "b", []))
    watched.probed_by_others(NodesProbed(1, "c", ["a"]))
    assert watched.nodes["a"].verdict == ""
    watched.probed_by_others(NodesProbed(1, "d", []))
    watched.probed("a", "i", "silent")
    assert watched.nodes["a"].verdict == "cut off"
    beat_all_but(watched, "a", AGENT_GRACE - 0.1)
    assert watched.tick(AGENT_GRACE - 0.1)[1] == []
    beat_all_but(watched, "a", AGENT_GRACE + 0.1)
    assert watched.tick(AGENT_GRACE + 0.1)[1] == ["a"]


def test_the_probe_of_the_lighthouse_overrides_probes_by_other_nodes() -> None:
    watched = watch(*FOUR)
    beat_all_but(watched, "a", 0.3)
    watched.tick(0.31)
    watched.probed_by_others(NodesProbed(1, "b", []))
    watched.probed("a", "i", "refused")
    watched.probed_by_others(NodesProbed(1, "c", []))
    assert watched.nodes["a"].verdict == "agent down"


def test_probes_are_not_delegated_to_the_same_host() -> None:
    watched = NodeWatch()
    hosts = {"a": "x", "b": "x", "c": "y", "d": "z", "job/0": "p"}
    for node, host in hosts.items():
        watched.hello(0.0, b"r-" + node.encode(), NodeHello(node, "i", f"tcp://{host}:1", 8))
    for node in hosts.keys() - {"a"}:
        watched.beat(0.3, node, "i", b"r-" + node.encode())
    asked = [effect.to for effect in watched.tick(0.31)[0] if isinstance(effect, Send)]
    assert asked == [b"r-c", b"r-d"]


def test_the_timeouts_scale_with_the_beat_interval() -> None:
    watched = NodeWatch(beat_interval=1.0)
    for node in FOUR:
        watched.hello(0.0, b"r-" + node.encode(), NodeHello(node, "i", f"tcp://{node}:1", 8))
    beat_all_but(watched, "a", 2.9)
    assert watched.tick(2.9) == ([], [])
    assert probes(watched.tick(3.1)[0]) == [Probe("a", "tcp://a:1")]
    beat_all_but(watched, "a", 4.9)
    assert watched.tick(4.9)[1] == []
    assert watched.tick(5.1)[1] == ["a"]


def test_a_beat_clears_the_suspicion() -> None:
    watched = watch(*FOUR)
    watched.tick(0.31)
    watched.beat(0.4, "a", "i", b"r-a")
    beat_all_but(watched, "a", 0.7)
    watched.beat(0.7, "a", "i", b"r-a")
    assert watched.tick(0.8) == ([], [])


def test_only_a_few_of_many_silent_nodes_are_probed() -> None:
    watched = watch(*(f"n{number}" for number in range(1_000)))
    effects, lost = watched.tick(0.71)
    assert (len(probes(effects)), lost) == (PROBED_TOGETHER, [])


def test_early_nodes_get_a_longer_beat_interval_once_the_cluster_is_large() -> None:
    watched = watch("first")
    assert not watched.lengthen_interval("first")
    for number in range(MANY):
        watched.hello(0.0, b"r", NodeHello(f"n{number}", "i", f"tcp://n{number}:1", 8))
    assert watched.lengthen_interval("first")
    assert not watched.lengthen_interval("first"), "it was told"
    assert not watched.lengthen_interval(f"n{MANY - 1}"), "it was told at its introduction"


def test_a_lighthouse_of_many_nodes_that_is_cut_off_loses_none() -> None:
    """Beats are spread over the interval, so that not all nodes are suspected at once."""
    count = 2 * MANY
    watched = watch(*(f"n{number}" for number in range(count)))
    for number, name in enumerate(watched.nodes):
        watched.lengthen_interval(name)
        watched.beat(SLOW_INTERVAL * number / count, name, "i", b"r-" + name.encode())
    assert [watched.tick(look * 0.1)[1] for look in range(5, 100)] == [[]] * 95
    assert "silent at once" in watched.sentence


def test_when_many_nodes_are_silent_at_once_none_is_lost_and_the_status_says_so() -> None:
    watched = watch(*FOUR)
    assert len(probes(watched.tick(0.31)[0])) == len(FOUR)
    assert watched.tick(60.0)[1] == []
    assert "4 of 4 nodes" in watched.sentence


def test_after_they_were_all_silent_nodes_have_time_to_come_back_one_by_one() -> None:
    watched = watch("a", "b")
    watched.tick(0.31)
    assert watched.tick(3.0)[1] == []
    beat_all_but(watched, "a", 3.05)
    assert watched.tick(3.1)[1] == []
    assert watched.sentence == ""
    beat_all_but(watched, "a", 3.2)
    effects, lost = watched.tick(3.2)
    assert (probes(effects), lost) == ([Probe("a", "tcp://a:1")], []), "another look, now that there is a network"
    beat_all_but(watched, "a", 3.0 + RETURN_GRACE)
    assert watched.tick(2.9 + RETURN_GRACE)[1] == []
    assert watched.tick(3.1 + RETURN_GRACE)[1] == ["a"]


def test_a_node_that_came_back_has_the_normal_timeout_again() -> None:
    watched = watch("a", "b")
    watched.tick(0.31)
    watched.tick(3.0)
    for now in (3.05, 3.1):
        assert watched.beat(now, "a", "i", b"r-a")
        assert watched.beat(now, "b", "i", b"r-b")
    watched.tick(3.1)
    beat_all_but(watched, "a", 3.7)
    assert watched.tick(3.5)[1] == []
    assert watched.tick(3.7)[1] == ["a"]


def test_a_silent_host_is_lost_if_there_are_two_but_not_if_it_is_the_only_one() -> None:
    watched = watch("a", "b")
    for now in (0.25, 0.5):
        beat_all_but(watched, "a", now)
        watched.tick(now + 0.06)
    assert [*watched.nodes] == ["b"]
    alone = watch("a")
    alone.tick(0.31)
    assert alone.tick(60.0)[1] == []


def test_silent_client_nodes_do_not_hide_a_lost_host_of_the_suite() -> None:
    ranks = [f"job/{rank}" for rank in range(10)]
    watched = watch(*FOUR, *ranks)
    for now in (0.3, 0.6):
        for node in FOUR[1:]:
            assert watched.beat(now, node, "i", b"r-" + node.encode())
        _, lost = watched.tick(now + 0.01)
    assert set(lost) == {"a", *ranks}
    assert watched.sentence == ""


def test_silence_of_all_nodes_counts_as_a_network_fault_if_all_are_client_nodes() -> None:
    watched = watch(*(f"job/{rank}" for rank in range(4)))
    for now in (0.31, 0.6):
        assert watched.tick(now)[1] == []
    assert "silent at once" in watched.sentence


def test_a_pause_of_the_lighthouse_loses_no_node() -> None:
    watched = watch(*FOUR)
    watched.late(60.0)
    assert watched.tick(60.1) == ([], [])


def test_beats_of_an_unknown_node_or_an_old_connection_are_rejected() -> None:
    watched = watch("a")
    assert not watched.beat(0.1, "x", "i", b"r-x")
    assert not watched.beat(0.1, "a", "older", b"r-a")
    assert not watched.beat(0.1, "a", "i", b"another route")


def on(host: str, port: int) -> NodeHello:
    return NodeHello(f"{host}-{port}", "i", f"tcp://{host}:{port}", 1)


def test_all_agents_of_one_silent_host_are_lost_without_suspecting_the_network() -> None:
    watched = NodeWatch()
    for host in ("10.0.0.1", "10.0.0.2"):
        for port in range(4):
            watched.hello(0.0, b"r", on(host, port))
    for tenth in range(1, 12):
        for port in range(4):
            watched.beat(tenth / 10, f"10.0.0.1-{port}", "i", b"r")
        _, lost = watched.tick(tenth / 10)
        if lost:
            break
    assert sorted(lost) == [f"10.0.0.2-{port}" for port in range(4)]
    assert watched.sentence == ""


def test_silent_agents_on_the_only_host_are_lost_without_suspecting_the_network() -> None:
    watched = NodeWatch()
    for port in range(4):
        watched.hello(0.0, b"r", on("127.0.0.1", port))
    lost: list[str] = []
    for tenth in range(1, 12):
        watched.beat(tenth / 10, "127.0.0.1-0", "i", b"r")
        lost += watched.tick(tenth / 10)[1]
    assert sorted(lost) == [f"127.0.0.1-{port}" for port in range(1, 4)]


@pytest.mark.parametrize(("node", "incarnation"), [("gone", "i"), ("a", "earlier"), ("b", "i")])
def test_a_probe_counts_only_for_an_agent_that_is_still_suspected(node: str, incarnation: str) -> None:
    watched = watch(*FOUR)
    beat_all_but(watched, "a", 0.3)
    watched.tick(0.31)
    watched.probed(node, incarnation, "refused")
    assert {one.verdict for one in watched.nodes.values()} == {""}
