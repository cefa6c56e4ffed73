"""Handles node registration, heartbeats, draining and removal, and sends each node the orders for its jobs."""

from __future__ import annotations

import math
from collections.abc import Iterable

from seamark._base.shortening import listed
from seamark._protocol.interfaces import host_of
from seamark._protocol.messages import (
    Acknowledged,
    Beat,
    BeatAnswer,
    DrainNode,
    ForgetNode,
    NodeHello,
    NodeRefusals,
    Refused,
    StopWorkers,
    Welcome,
)
from seamarkd.common.effects import Send
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.shard_requests import ShardRequests
from seamarkd.coordinator.handlers.spares import Spares
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.model.cluster import STOP_GRACE, Cluster, Node
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.nodes.name_claims import HELD, NameClaims, in_use
from seamarkd.coordinator.model.nodes.silent_hosts import nodes_that_wait

SILENT_KEPT = 3_600.0
"""Seconds without a heartbeat after which an idle node is forgotten. If it returns, it counts as a new node."""
MANY_NODES = 100
INTRODUCTIONS_PER_SECOND = 200
"""Maximum number of nodes asked to register again per second. Each registration costs a millisecond."""
PLACING_PAUSE = 1e-4
"""In a large cluster, the minimum interval between placements triggered by new nodes, in seconds per node."""
UNBROKEN = 0.75
"""Longest gap between heartbeats, in seconds, that does not suggest a reconnect. Agents send two per second."""


class Nodes:
    """Handles the messages of agents about their nodes."""

    def __init__(
        self,
        cluster: Cluster,
        shards: ShardRequests,
        failures: Failures,
        lifecycle: Lifecycle,
        stores: TcpStores,
        history: NodeHistory,
    ) -> None:
        self._cluster = cluster
        self._shards = shards
        self._failures = failures
        self._lifecycle = lifecycle
        self._stores = stores
        self._history = history
        self.spares = Spares(cluster)
        self._drain_orders: dict[str, DrainNode] = {}
        """Pending drain or undrain orders by node, kept until the node complies."""
        self._slots_used_at = -math.inf
        self._reconnected: set[str] = set()
        """Nodes that may have a new connection and were not yet asked to introduce themselves."""
        self._asked_at = -math.inf
        self._claims = NameClaims()
        self._waiting: dict[str, list[str]] = {}
        """``BeatAnswer.waiting`` by node."""

    def hello(self, now: float, route: bytes, hello: NodeHello, guest: str = "") -> list[Effect]:
        """Registers a node. Its agent sends this when the node is new, or after the agent or coordinator restarts."""
        cluster = self._cluster
        before = cluster.nodes.get(hello.node)
        if cluster.expected and before is not None and before.route != route and _is_still_leaving(now, before):
            return self._make_way(hello.node)
        verdict = self._claims.decide(now, hello.node, before, route, hello.address)
        if before is not None and verdict != "accept":
            refusal = Refused(0, "NAME_TAKEN", in_use(hello.node, before, host_of(hello.address)))
            return [Send(route, refusal)] if verdict == "refuse" else []
        self._reconnected.discard(hello.node)
        self.spares.introduced(hello.node)
        node = Node(
            route=route,
            slots=hello.slots,
            last_beat=now,
            address=hello.address,
            draining=hello.draining,
            unhealthy=hello.unhealthy,
            software=hello.software,
            user=guest,
            told_jobs=hello.told_jobs or (before is not None and before.route == route and before.told_jobs),
            introduced_at=now,
            gpus=hello.gpus,
            role=hello.role,
            problems=before.problems if before is not None and before.route == route else [],
        )
        cluster.register(hello.node, node)
        tell_jobs = cluster.asks_for_jobs and not node.told_jobs
        effects: list[Effect] = [
            Send(route, Welcome(cluster.epoch, tell_jobs=tell_jobs)),
            *self._repeat_drain_order(hello.node),
        ]
        for job in cluster.jobs.values():
            if job.state not in ENDED and _is_on(job, hello.node):
                effects += self._orders(now, job, hello.node)
        if hello.draining:
            for job in (cluster.jobs[name] for name in cluster.jobs_on(hello.node)):
                if job.state == "RUNNING":
                    job.texts.say(f"node {hello.node} drains: {hello.draining}")
            effects += self._shards.drain(hello.node)
        else:
            effects += self._use_free_slots(now)
        for job in cluster.jobs.values():
            # A newer job of this name may run there, of which this coordinator has not heard yet.
            is_clear = not tell_jobs and job.spec.name not in cluster.reserved
            # A draining node stops its jobs itself, but may have missed the order to skip its emergency checkpoint.
            needs_order = not hello.draining or job.state in ("STARTING", "RUNNING")
            if (
                is_clear
                and needs_order
                and hello.node in job.places.former_nodes
                and (job.state in ENDED or not _is_on(job, hello.node))
            ):
                effects += cluster.stop_leftovers(job, hello.node)
        return effects

    def _make_way(self, node: str) -> list[Effect]:
        """Tells a leaving host that its replacement waits for its name. The replacement registers again."""
        effects: list[Effect] = []
        for name, job in self._cluster.jobs.items():
            if job.state == "PENDING":
                order = StopWorkers(0, name, max(job.generation, 0), STOP_GRACE, final=True, goes_on=True)
                effects += self._cluster.to_node(node, order)
        return effects

    def _use_free_slots(self, now: float) -> list[Effect]:
        """Places jobs on free slots, or leaves that to the next tick when many nodes register at once."""
        count = len(self._cluster.nodes)
        if count >= MANY_NODES and now - self._slots_used_at < count * PLACING_PAUSE:
            return []
        self._slots_used_at = now
        return self._lifecycle.use_free_slots(now)

    def _orders(self, now: float, job: Job, node: str) -> list[Effect]:
        """The orders for a node about one of its jobs. It may have received them before."""
        # The node may have lost the TCPStore since the coordinator last heard from it.
        check = self._stores.check(now, job) if job.tcp_store.node == node else []
        if job.state == "PENDING":
            return []
        if job.state in ("STOPPING", "RESTARTING"):
            return self._cluster.to_node(node, self._lifecycle.stop_order(job))
        if not job.tcp_store.address.port:
            return self._lifecycle.prepare(job, node)
        if job.ranks.roster_request:
            # The roster follows when the lighthouse has acknowledged it, but only to nodes with slots. A node that
            # has just the TCPStore needs it too, to end its former ranks, so it has to introduce itself again.
            if node not in slots_by_node(job):
                self.ask_again([node])
            return check
        return [*check, *self._cluster.roster_to_node(job, node, self._cluster.roster(now, job))]

    def beat(self, now: float, route: bytes, beat: Beat) -> list[Effect]:
        """Answers a heartbeat. An unknown node is asked to introduce itself."""
        node = self._cluster.nodes.get(beat.node)
        known = node is not None and node.route == route
        order: list[Effect] = []
        if node is not None and known:
            # Messages may have been lost with a broken connection. The node gets them again when it introduces itself.
            if now - node.last_beat > UNBROKEN:
                self._reconnected.add(beat.node)
            if beat.node in self._reconnected and self._may_ask(now):
                self._reconnected.discard(beat.node)
                known = False
            node.last_beat = now
            node.problems = [*self._claims.problems(now, beat.node, node), *beat.problems]
            order = self._repeat_drain_order(beat.node)
        waiting = self._waiting.get(beat.node, [])
        return [Send(route, BeatAnswer(self._cluster.epoch, beat.sequence, known, waiting)), *order]

    def note_waiting_jobs(self) -> None:
        """Finds the jobs that wait for a node. The answers to heartbeats tell their other nodes, which then save."""
        self._waiting = {}
        for name, job in self._cluster.jobs.items():
            for node in nodes_that_wait(job):
                self._waiting.setdefault(node, []).append(name)

    def ask_again(self, nodes: Iterable[str]) -> None:
        """Asks these nodes to introduce themselves again: they report their workers, and get their orders."""
        self._reconnected |= self._cluster.nodes.keys() & set(nodes)

    def _may_ask(self, now: float) -> bool:
        """Whether the rate limit allows asking another node to register again.

        If this daemon was delayed, a thousand nodes may appear to have reconnected at once.
        """
        at = max(self._asked_at, now - 1.0) + 1.0 / INTRODUCTIONS_PER_SECOND
        if at > now:
            return False
        self._asked_at = at
        return True

    def forget_silent(self, now: float) -> set[str]:
        """Forgets nodes that drained and are gone, and nodes without a job that have been silent for long.

        Returns:
            The nodes that drained.
        """
        cluster = self._cluster
        drained = {name for name, node in cluster.nodes.items() if node.draining and not cluster.beats(now, name)}
        silent = {name for name, node in cluster.nodes.items() if now - node.last_beat > SILENT_KEPT}
        used = {slot.node for job in cluster.jobs.values() if job.state not in ENDED for slot in job.slots}
        for name in drained | (silent - used):
            del cluster.nodes[name]
        return drained

    def drain(self, now: float, route: bytes, order: DrainNode) -> list[Effect]:
        """Handles a user's request to drain or undrain a node."""
        node = self._cluster.nodes.get(order.node)
        if node is None:
            known = listed(sorted(self._cluster.nodes)) or "none"
            sentence = f"there is no node {order.node} here; there are: {known}"
            return [Send(route, Refused(order.request, "UNKNOWN_NODE", sentence))]
        self._drain_orders[order.node] = order
        prepare, outlook = ([], "") if order.undo else self.spares.drain_ordered(now, order.node)
        return [Send(node.route, order), *prepare, Send(route, Acknowledged(order.request, outlook))]

    def forget(self, now: float, route: bytes, request: ForgetNode) -> list[Effect]:
        """Handles a user's request to forget a lost node that will not come back."""
        cluster, history = self._cluster, self._history
        history.update(now)
        name, node = request.node, cluster.nodes.get(request.node)
        if node is None and not history.is_known(name):
            absent = listed([record.node for record in history.absent(now)]) or "none"
            sentence = f"there is no node {name} here; these are lost or have left: {absent}"
            return [Send(route, Refused(request.request, "UNKNOWN_NODE", sentence))]
        if node is not None and not history.is_absent(name) and cluster.beats(now, name):
            sentence = (
                f"node {name} is not lost: its last heartbeat came {now - node.last_beat:.1f} s ago. To remove a node "
                "that works, run seamark down on its host"
            )
            return [Send(route, Refused(request.request, "BAD_REQUEST", sentence))]
        history.forget(name)
        cluster.nodes.pop(name, None)
        self._drain_orders.pop(name, None)
        return [Send(route, Acknowledged(request.request))]

    def _repeat_drain_order(self, node: str) -> list[Effect]:
        order = self._drain_orders.get(node)
        if order is None:
            return []
        if bool(self._cluster.nodes[node].draining) is not order.undo:
            del self._drain_orders[node]
            return []
        return self._cluster.to_node(node, order)

    def refusals(self, now: float, route: bytes, report: NodeRefusals) -> list[Effect]:
        """Records an agent's counts of the worker requests that it has refused."""
        node = self._cluster.nodes.get(report.node)
        if node is not None:
            node.refused = report.refused
            node.refused_at = {reason: now - ago for reason, ago in report.ago.items()}
        return []


def _is_still_leaving(now: float, node: Node) -> bool:
    """Whether the node drains, and its agent has not exited yet."""
    return bool(node.draining) and now - node.last_beat <= HELD


def _is_on(job: Job, node: str) -> bool:
    """Whether the job has a slot on this node, or its TCPStore."""
    return node == job.tcp_store.node or node in slots_by_node(job)
