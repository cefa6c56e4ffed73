"""Tracks node heartbeats and decides when a node is lost.

``suspicion.py`` defines the timeouts for a single node. If several hosts that make up more than 30 % of all hosts are
silent at once, or the only host is, the lighthouse's own network has probably failed. No node is declared lost then,
and afterwards the nodes get ``RETURN_GRACE`` seconds because they reconnect one by one. If the lighthouse's event loop
is delayed, the deadlines are extended by that delay. This module does no I/O: callers pass in heartbeats, probe results
and the time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import count, islice

from msgspec import Struct

from seamark._protocol.interfaces import host_of
from seamark._protocol.messages import NodeHello, NodesProbed, ProbeNodes
from seamarkd.common.effects import Effect, Probe, ProbeResult, Send, Wake
from seamarkd.lighthouse.suspicion import (
    VERDICTS,
    Patience,
    Verdict,
    beat_interval,
    patience,
)

BEAT_INTERVAL = 0.1
"""The default minimum interval between a node's heartbeats, in seconds."""
AGENT_GRACE = 10.0
"""Seconds an unreachable agent has to come back; supervisord needs one to two to restart it."""
MASS_SUSPICION = 0.3
PROBED_TOGETHER = 10
"""Maximum number of nodes to probe per tick while too many are silent at once.

The results are only shown to operators, since no node is declared lost in that state.
"""
RETURN_GRACE = 5.0
"""Seconds that nodes have to reconnect after too many were silent at once: two TCP time-outs."""
WITNESSES = 3
"""Number of other nodes that are asked to probe a silent node."""
PROBE_TIME = 0.05
"""Minimum seconds between probing a node and declaring it lost.

This matters only if two heartbeat intervals are shorter.
"""
DEADLINE_PASSED = 0.001
"""Margin, in seconds, added to a timer so that it fires strictly after its deadline."""


class Node(Struct):
    """A node as the lighthouse sees it."""

    name: str
    incarnation: str
    address: str
    route: bytes
    last_beat: float
    host: str
    """The node's host. Several agents may share a host, and a network failure affects them all."""
    beat_interval: float
    patience: Patience
    question: int = 0
    """The request id of the last ``ProbeNodes`` that asked other nodes to probe this node."""
    suspected_at: float | None = None
    verdict: Verdict = ""
    """The diagnosis from probing this node. Empty if the probe got no response or has not finished."""
    spared_until: float = 0.0

    @property
    def is_of_a_client(self) -> bool:
        """Whether this is the agent of a single rank, which is named ``JOB/RANK`` (``authority.py``)."""
        return "/" in self.name


class NodeWatch:
    """Monitors node heartbeats, probes silent nodes and declares them lost.

    Args:
        agent_grace: seconds an unreachable agent has to come back.
        beat_interval: seconds between heartbeats of a node in a small cluster.
    """

    def __init__(self, agent_grace: float = AGENT_GRACE, beat_interval: float = BEAT_INTERVAL) -> None:
        self.nodes: dict[str, Node] = {}
        self.sentence = ""
        """The status message shown while too many nodes are silent to declare any lost. Empty otherwise."""
        self.mass_suspicion = MASS_SUSPICION
        """The fraction of silent hosts above which the lighthouse suspects its own network."""
        self.refusing: set[str] = set()
        """The nodes among those last declared lost whose hosts are up, but refuse connections to their agents."""
        self._agent_grace = agent_grace
        self._shortest_interval = beat_interval
        self._hosts: Counter[str] = Counter()
        """The number of nodes on each host."""
        self._suite_hosts: Counter[str] = Counter()
        """The number of nodes on each host, excluding the nodes of clients."""
        self._draining: set[str] = set()
        self._excused = 0.0
        self._questions = count(1)

    @property
    def beat_interval(self) -> float:
        """Seconds between heartbeats of a node in a cluster of this size."""
        return beat_interval(len(self.nodes), self._shortest_interval)

    def is_taken(self, now: float, hello: NodeHello) -> bool:
        """Returns whether a live agent on another host already uses this node name.

        The coordinator tells the second agent to exit.
        """
        node = self.nodes.get(hello.node)
        if node is None or node.is_of_a_client or node.incarnation == hello.incarnation:
            return False
        return host_of(node.address) != host_of(hello.address) and self.beats(now, hello.node)

    def hello(self, now: float, route: bytes, hello: NodeHello) -> None:
        """Registers an agent, replacing any earlier registration of the same node."""
        self.forget(hello.node)
        host = hello.address.rpartition(":")[0] if hello.address.startswith("tcp://") else hello.node
        interval = beat_interval(len(self.nodes) + 1, self._shortest_interval)
        node = self.nodes[hello.node] = Node(
            name=hello.node,
            incarnation=hello.incarnation,
            address=hello.address,
            route=route,
            last_beat=now,
            host=host,
            beat_interval=interval,
            patience=patience(interval, self._shortest_interval),
        )
        self._count(node, 1)
        if hello.draining:
            self._draining.add(hello.node)

    def silent_draining(self, now: float) -> list[str]:
        """Returns the draining nodes whose heartbeats have stopped. Their agents have probably exited cleanly."""
        return [name for name in self._draining if not self.beats(now, name)]

    def beats(self, now: float, name: str) -> bool:
        """Returns whether the node is registered and its heartbeat is not overdue."""
        node = self.nodes.get(name)
        return node is not None and now - node.last_beat <= node.patience.suspect

    def all_silent(self, now: float, but: Collection[str]) -> bool:
        """Returns whether there are nodes other than those in ``but``, and all their heartbeats are overdue."""
        others = self.nodes.keys() - but
        return bool(others) and not any(self.beats(now, name) for name in others)

    def beat(self, now: float, name: str, incarnation: str, route: bytes) -> bool:
        """Records a heartbeat. Returns False if the sender has to register again."""
        node = self.nodes.get(name)
        if node is None or node.incarnation != incarnation or node.route != route:
            return False
        node.last_beat = now
        node.suspected_at = None
        node.verdict = ""
        node.spared_until = 0.0
        return True

    def lengthen_interval(self, name: str) -> bool:
        """Lengthens the node's beat interval if the cluster has grown; returns whether the agent has to be told."""
        node, interval = self.nodes[name], self.beat_interval
        if interval <= node.beat_interval:
            return False
        node.beat_interval = interval
        node.patience = patience(interval, self._shortest_interval)
        return True

    def last_beat(self, name: str) -> float | None:
        """Returns the time of the node's last heartbeat, or None if the node is not registered."""
        node = self.nodes.get(name)
        return node.last_beat if node else None

    def surely_absent(self, missing: Collection[str]) -> Collection[str]:
        """Returns which of the ``missing`` nodes, which never registered, can be declared lost.

        The result is empty if too many nodes are missing at once.
        """
        hosts = len(self._hosts) + len(missing)
        alone = not self._hosts or (len(missing) > 1 and len(missing) > self.mass_suspicion * hosts)
        return () if alone or self.sentence else missing

    def probed(self, name: str, incarnation: str, result: ProbeResult) -> None:
        """Records the result of the lighthouse's own probe of a suspected node."""
        node = self.nodes.get(name)
        if node is None or node.incarnation != incarnation or node.suspected_at is None:
            return
        if not (result == "silent" and node.verdict == "cut off"):
            node.verdict = VERDICTS[result]

    def probed_by_others(self, report: NodesProbed) -> None:
        """Marks a silent node as cut off if another node reached it. The lighthouse's own verdict takes priority."""
        for node in self.nodes.values():
            reached = node.question == report.request and node.name not in report.unreachable
            if reached and node.suspected_at is not None and not node.verdict:
                node.verdict = "cut off"

    def _ask_others(self, now: float, silent: list[Node]) -> list[Effect]:
        """Asks nodes on other hosts whether they reach the silent ones."""
        suite = [node for node in self.nodes.values() if not node.is_of_a_client]
        heard = [node for node in suite if self.beats(now, node.name)]
        effects: list[Effect] = []
        for node in silent:
            if node.is_of_a_client:
                continue
            node.question = next(self._questions)
            witnesses = islice((other for other in heard if other.host != node.host), WITNESSES)
            effects += [
                Send(witness.route, ProbeNodes(node.question, {node.name: node.address})) for witness in witnesses
            ]
        return effects

    def late(self, seconds: float) -> None:
        """Extends the heartbeat deadlines by ``seconds``, because the lighthouse's own event loop was delayed."""
        self._excused += seconds

    def tick(self, now: float) -> tuple[list[Effect], list[str]]:
        """Checks the heartbeat deadlines. Returns the effects that probe new suspects, and the names of lost nodes."""
        if self._excused > 0.0:
            for node in self.nodes.values():
                node.last_beat = min(now, node.last_beat + self._excused)
            self._excused = 0.0
        nodes = self.nodes.values()
        newly = [node for node in nodes if now - node.last_beat > node.patience.suspect and node.suspected_at is None]
        for node in newly:
            node.suspected_at = now
        suspects = [node for node in nodes if node.suspected_at is not None]
        if not suspects and not self.sentence:
            return [], []
        all_at_once = self._all_at_once(suspects)
        effects: list[Effect] = []
        for node in newly[:PROBED_TOGETHER] if all_at_once else newly:
            left = node.last_beat + node.patience.lost - now
            effects += [Probe(node.name, node.address), Wake(max(PROBE_TIME, left) + DEADLINE_PASSED)]
        if all_at_once:
            self.sentence = (
                f"{len(suspects)} of {len(self.nodes)} nodes are silent at once: the likely cause is this lighthouse's "
                "own network, so no node is declared lost"
            )
            for node in suspects:
                node.spared_until = now + RETURN_GRACE
            return effects, []
        if self.sentence:
            self.sentence = ""
            # The probes tested this lighthouse's own network: the nodes are probed again.
            for node in suspects:
                node.suspected_at = None
            return effects, []
        if newly:
            effects += self._ask_others(now, newly)
        lost = [node.name for node in suspects if self._is_lost(node, now)]
        self.refusing = {name for name in lost if self.nodes[name].verdict == "agent down"}
        for name in lost:
            self.forget(name)
        return effects, lost

    def _is_lost(self, node: Node, now: float) -> bool:
        assert node.suspected_at is not None
        limit = self._agent_grace if node.verdict else node.patience.lost
        return now - node.last_beat > limit and now >= max(node.suspected_at + PROBE_TIME, node.spared_until)

    def _all_at_once(self, suspects: list[Node]) -> bool:
        """Whether so many hosts are silent that the lighthouse's own network has probably failed.

        If the cluster has nodes, only they count: a job with a client's key may have many nodes, which end with it.
        """
        hosts = self._suite_hosts or self._hosts
        if self._suite_hosts:
            suspects = [node for node in suspects if not node.is_of_a_client]
        silent = sum(count == hosts[host] for host, count in Counter(node.host for node in suspects).items())
        return (silent > 1 or len(hosts) == 1) and silent > self.mass_suspicion * len(hosts)

    def forget(self, name: str) -> None:
        """Unregisters a node. Its agent has to register again before its heartbeats are accepted."""
        self._draining.discard(name)
        node = self.nodes.pop(name, None)
        if node is not None:
            self._count(node, -1)

    def _count(self, node: Node, change: int) -> None:
        for hosts in (self._hosts,) if node.is_of_a_client else (self._hosts, self._suite_hosts):
            hosts[node.host] += change
            if not hosts[node.host]:
                del hosts[node.host]
