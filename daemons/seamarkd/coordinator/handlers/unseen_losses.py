"""Detects node losses that the lighthouse can't see from heartbeats, usually because it was lost with the node.

A host that has rebooted says so itself. A host that stays away has 15 s to introduce itself to a new lighthouse, and
its jobs are stalled meanwhile. So the coordinator asks other nodes at once whether they reach it. In both cases the
lighthouse is told, and publishes the loss like any other.
"""

from __future__ import annotations

import math
from itertools import islice

from msgspec import Struct, field

from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause, Failure, NodeLost, NodesProbed, ProbeNodes, Slot, WorkersStopped
from seamarkd.common.detectors import REBOOTED, UNKNOWN
from seamarkd.common.jobs import ENDED
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.node_history import NodeHistory
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.failures.interruptions import as_event
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node

HEARD = 1.5
"""Seconds without a heartbeat after which a node counts as missing. Nodes send one every half second."""
WITNESSES = 3
"""Maximum number of hosts that are asked to probe a missing host."""


class Search(Struct):
    """A request to several agents to probe a missing host and each other.

    Attributes:
        missing: the nodes of that host.
        witnesses: the agents that were asked.
        sure: those that reach all the others, but not the missing host.
    """

    request: int
    missing: set[str]
    witnesses: set[str]
    sure: set[str] = field(default_factory=set)


class UnseenLosses:
    """Detects rebooted or missing hosts that the lighthouse has not noticed, and reports them to it."""

    def __init__(self, cluster: Cluster, failures: Failures, stores: TcpStores, history: NodeHistory) -> None:
        self._cluster = cluster
        self._failures = failures
        self._stores = stores
        self._history = history
        self._search_until = -math.inf
        self._search: Search | None = None

    # --- a host that has rebooted ----------------------------------------------------------------------------

    def rebooted(self, now: float, job: Job, node: str) -> list[Effect]:
        """Handles a node that has rebooted and lost the job's processes. This counts as one fault of the node."""
        lost = self._lose_workers(now, job, node) if job.state in ("RUNNING", "RESTARTING") else []
        # The node was asked for the store when it introduced itself. If it has answered, it has a new one.
        store_ended = node == job.tcp_store.node and job.tcp_store.next_node != ""
        # A new lighthouse may not have had the roster yet in which the node has its slots.
        told: list[Effect] = [
            ToLighthouse(self._cluster.roster(now, job)),
            ToLighthouse(NodeLost(job.spec.name, node, rebooted=True, store_ended=store_ended)),
        ]
        effects = self._failures.host_rebooted(now, job, node)
        if job.state == "RUNNING":
            return [*told, *effects, *(self._stores.ended(now, job) if store_ended else [])]
        return effects if job.state in (*ENDED, "STOPPING") else [*effects, *self._record(now, job, lost)]

    def found_empty(self, now: float, route: bytes, report: WorkersStopped) -> list[Effect]:
        """Records a reboot when a node turns out not to know a restarting job.

        The node's power loss may be the reason why the other ranks exited.
        """
        job, node = self._cluster.jobs.get(report.job), self._cluster.node_at(route)
        if job is None or node is None or (job.state, job.ranks.request) != ("RESTARTING", report.request):
            return []
        if node not in job.ranks.nodes_to_stop or self._cluster.nodes[node].draining:
            return []
        return self._record(now, job, self._lose_workers(now, job, node))

    def _lose_workers(self, now: float, job: Job, node: str) -> list[Slot]:
        """Counts a fault of a rebooted node, if workers have ended with it. Returns their slots."""
        ended = job.ranks.finished | job.ranks.failed
        started = [slot for slot in job.slots if slot.node == node and slot.placed <= job.places.started_placement]
        lost = [slot for slot in started if slot.member not in ended]
        if lost:
            self._history.lost(now, node, job.spec.name)
        return lost

    def _record(self, now: float, job: Job, lost: list[Slot]) -> list[Effect]:
        """Adds the lost ranks directly to the incidents of a restarting job.

        An event from the lighthouse could arrive after the restart and look like another fault.
        """
        # A scheduler starts a new host under the name of a lost one.
        what = "has rebooted or was replaced" if self._cluster.expected else "has rebooted"
        for slot in lost:
            event = as_event(job, _loss(now, job, slot, what))
            self._cluster.add_failure(now, job, event, alone=not job.ranks.nodes_to_stop)
        return [persist(job)] if lost else []

    # --- a host that stays away ------------------------------------------------------------------------------

    def lighthouse_started(self, now: float) -> None:
        """Starts the period of searching for missing hosts, when a new lighthouse is first heard from."""
        self._search_until, self._search = now + NODE_SILENT, None

    def tick(self, now: float) -> list[Effect]:
        """Has other nodes probe a single missing host. If several are missing, the network is the more likely cause."""
        if now >= self._search_until:
            return []
        cluster, missing = self._cluster, self._missing(now)
        if len(set(map(_host, missing.values()))) != 1 or not all(missing.values()):
            return []
        heard = {_host(node.address): name for name, node in cluster.nodes.items() if self._heard(now, name)}
        witnesses = set(islice(heard.values(), WITNESSES))
        # Only hosts that reach each other show that no firewall blocks the ports of the agents.
        if len(witnesses) < 2 or (self._search is not None and self._search.missing == missing.keys()):
            return []
        search = self._search = Search(cluster.next_request(), set(missing), witnesses)
        question = ProbeNodes(search.request, missing | {name: cluster.nodes[name].address for name in witnesses})
        return [effect for name in sorted(witnesses) for effect in cluster.to_node(name, question)]

    def answered(self, now: float, report: NodesProbed) -> list[Effect]:
        """Records a probe result, and reports the host as lost if all witnesses agree and it is still missing."""
        search = self._search
        if search is None or search.request != report.request or set(report.unreachable) != search.missing:
            return []
        search.sure.add(report.node)
        if search.sure != search.witnesses or self._missing(now).keys() != search.missing:
            return []
        return [
            ToLighthouse(NodeLost(job, node)) for node in sorted(search.missing) for job in self._cluster.jobs_on(node)
        ]

    def _missing(self, now: float) -> dict[str, str]:
        """The silent nodes of running jobs, with their last addresses; an empty one if it is not known."""
        used = {node for job in self._cluster.jobs.values() if job.state == "RUNNING" for node in slots_by_node(job)}
        records = self._history.records
        return {node: records[node].address if node in records else "" for node in used if not self._heard(now, node)}

    def _heard(self, now: float, name: str) -> bool:
        node = self._cluster.nodes.get(name)
        return node is not None and now - node.last_beat < HEARD


def _host(address: str) -> str:
    """An address without its port."""
    return address.rpartition(":")[0]


def _loss(now: float, job: Job, slot: Slot, what: str) -> Failure:
    return Failure(
        kind="lost",
        member=slot.member,
        incarnation=UNKNOWN,
        rank=slot.rank,
        node=slot.node,
        iteration=job.iteration,
        cause=Cause(kind="node", text=f"node {slot.node} {what}", code=cause_codes.OTHER),
        occurred_at=-1.0,
        detected_at=now,
        published_at=now,
        detector=REBOOTED,
    )
