"""Moves ranks away from a node that can't reach the other nodes of its job, although it reaches the coordinator.

A fault of the job is the trigger: then the agents of its nodes connect to each other. ``links.py`` decides which nodes
the job leaves. For the job, such a node is lost; for other jobs it stays up. The broken links are probed again until
they work. If a firewall may block the agents' ports, nothing moves, and the job's notice says so.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping

from msgspec import Struct, field

from seamark._protocol.messages import Cause, Failure, MemberLost, NodesProbed, ProbeNodes, Slot
from seamarkd.common.detectors import CUT_OFF
from seamarkd.common.effects import Send
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.failures.interruptions import as_event
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.nodes.links import (
    Link,
    explained,
    far_ends,
    leaving,
    link,
    may_be_a_link,
    probes,
    proven,
    unreachable,
)

log = logging.getLogger(__name__)

PATIENCE = 8.0
"""Seconds that the agents have to answer. They need three if a node can't be reached."""
PAUSE = 5.0
"""Minimum seconds between two rounds of probes for one job."""
RECHECK = 10.0
"""Seconds between two probes of the links that are broken."""
HEARD = 1.5
"""Maximum heartbeat age, in seconds, at which a node that has not answered a probe request counts as alive.

Nodes send a heartbeat every half second.
"""
FIREWALL = (
    ". Nothing shows that this is no firewall which blocks the ports of the agents, so no rank is moved: allow TCP "
    "connections between all nodes (docs/operate/hosts.md, Ports)"
)
"""Suffix of the notice shown when a firewall could explain the failed probes."""
SPARES = 4
"""Maximum number of free nodes that are also probed, to tell which end of a broken link is at fault."""


class Question(Struct):
    """One round of connectivity probes, sent to several agents.

    Attributes:
        job: the job that had a fault; empty if only the broken links are probed again.
        probes: by agent, the nodes that it probes.
        until: when the missing answers are given up.
        silent: the agents that have not answered.
        broken: the links that the others found broken.
        reaching: the agents that have reached another node.
    """

    job: str
    probes: Mapping[str, list[str]]
    until: float
    silent: set[str]
    broken: set[Link] = field(default_factory=set)
    reaching: set[str] = field(default_factory=set)


class Reachability:
    """Asks the agents which nodes they reach, and acts on the answers."""

    def __init__(self, cluster: Cluster, failures: Failures, stores: TcpStores) -> None:
        self._cluster = cluster
        self._failures = failures
        self._stores = stores
        self._questions: dict[int, Question] = {}
        """Pending probe rounds, by request number."""
        self._recheck_at = math.inf
        self._worked: set[Link] = set()
        """Links that were found to work in both directions."""

    def failed(self, now: float, job: Job, failure: Failure) -> list[Effect]:
        """Probes connectivity between the job's nodes if a broken link may have caused a rank's failure."""
        cluster = self._cluster
        runs = job.state in ("STARTING", "RUNNING", "RESTARTING") and not job.spec.independent
        if not runs or now < job.network.probed_at + PAUSE or not may_be_a_link(failure.cause):
            return []
        nodes = _nodes_of(cluster, job)
        if len(nodes) < 2:
            return []
        job.network.probed_at = now
        free = cluster.free(now, job)
        used = set(nodes)
        room = [node for node, count in free.items() if count >= job.spec.nproc_per_node and node not in used]
        return self._ask(now, job.spec.name, probes([*nodes, *room[:SPARES]], failure.node))

    def _ask(self, now: float, job: str, asked: dict[str, list[str]]) -> list[Effect]:
        nodes = self._cluster.nodes
        request = self._cluster.next_request()
        if asked:
            self._questions[request] = Question(job, asked, now + PATIENCE, set(asked))
        return [
            Send(nodes[node].route, ProbeNodes(request, {other: nodes[other].address for other in others}))
            for node, others in asked.items()
        ]

    def answered(self, now: float, route: bytes, report: NodesProbed) -> list[Effect]:
        """Records which nodes an agent can't reach, and concludes the round once all agents have answered."""
        question = self._questions.get(report.request)
        if question is None or report.node not in question.silent:
            return []
        question.silent.remove(report.node)
        asked = question.probes[report.node]
        question.broken |= {link(report.node, other) for other in report.unreachable if other in asked}
        if not set(report.unreachable).issuperset(asked):
            question.reaching.add(report.node)
        return [] if question.silent else self._conclude(now, report.request)

    def tick(self, now: float) -> list[Effect]:
        """Concludes probe rounds that have timed out, and probes broken links again."""
        cluster = self._cluster
        late = [request for request, question in self._questions.items() if now >= question.until]
        effects = [effect for request in late for effect in self._conclude(now, request)]
        # A node that comes back gets a new chance.
        cluster.links = {pair for pair in cluster.links if cluster.nodes.keys() >= set(pair)}
        self._worked = {pair for pair in self._worked if cluster.nodes.keys() >= set(pair)}
        if cluster.links and now >= self._recheck_at:
            self._recheck_at = now + RECHECK
            effects += self._ask(now, "", far_ends(cluster.links))
        return effects

    def _conclude(self, now: float, request: int) -> list[Effect]:
        cluster, question = self._cluster, self._questions.pop(request)
        told = question.probes.keys() - question.silent
        # A node that is dead can't be reached either. The lighthouse reports its loss.
        alive = told | {name for name, node in cluster.nodes.items() if now - node.last_beat < HEARD}
        broken = {pair for pair in question.broken if alive.issuperset(pair)}
        probed = {link(node, other) for node in told for other in question.probes[node]}
        open_ends = {link(node, other) for node in question.silent for other in question.probes[node]}
        found = broken - cluster.links
        unproven = set[Link]() if proven(found, question.reaching, self._worked) else found
        if found - unproven:
            self._recheck_at = now + RECHECK
        cluster.links = (cluster.links - (probed - open_ends)) | (broken - unproven)
        # A firewall may let connections pass in one direction only.
        both_ways = {pair for pair in probed - open_ends if question.probes.keys() >= set(pair)}
        self._worked |= both_ways - question.broken
        job = cluster.jobs.get(question.job)
        if job is None or job.state not in ("STARTING", "RUNNING", "RESTARTING"):
            return []
        nodes = _nodes_of(cluster, job)
        if apart := explained(nodes, unproven):
            return self._warn(job, f"after a failure, {apart}{FIREWALL}")
        if job.texts.notice == job.texts.firewall_notice:
            job.texts.notice = ""
        cut_off = unreachable(cluster.links, among=nodes)
        left = sorted(leaving(nodes, cluster.links))
        return [effect for node in left for effect in self._leave(now, job, node, f"node {node} {cut_off[node]}")]

    def _warn(self, job: Job, notice: str) -> list[Effect]:
        if notice == job.texts.notice:
            return []
        log.warning("%s", notice, extra={"job": job.spec.name})
        job.texts.notice = job.texts.firewall_notice = notice
        return [persist(job), *self._cluster.notify_followers(job)]

    def _leave(self, now: float, job: Job, node: str, why: str) -> list[Effect]:
        """Takes the job's ranks away from a node, as if the node were lost."""
        cluster, effects = self._cluster, list[Effect]()
        runs = job.state in ("STARTING", "RUNNING")
        gone = job.ranks.finished | job.ranks.failed if runs else job.ranks.finished
        for slot in job.slots:
            if slot.node == node and slot.member not in gone:
                process = job.processes.get(slot.member)
                # A process is lost only once. During a restart its end may be recorded already, without this cause.
                failure = _loss(now, job, slot, process.incarnation if process and runs else "unknown", why)
                cluster.add_failure(now, job, as_event(job, failure), alone=not runs and not job.ranks.nodes_to_stop)
                if runs and process is not None and process.alive:
                    effects.append(ToLighthouse(self._report(job, failure)))
        if not runs:
            # All workers are being restarted, and the next start leaves the node out.
            return [persist(job)]
        effects += self._failures.node_lost(now, job, node, cut_off=why)
        if job.state != "RUNNING":
            return effects
        if node == job.tcp_store.node:
            # The new store's node is told to the others; then everything of the job ends here.
            return [*effects, *(self._stores.move(now, job) if job.tcp_store.next_node in ("", node) else [])]
        return [*effects, *([] if node in slots_by_node(job) else cluster.stop_leftovers(job, node))]

    def _report(self, job: Job, failure: Failure) -> MemberLost:
        """Builds the ``MemberLost`` report that makes the lighthouse interrupt the other ranks."""
        return MemberLost(
            request=self._cluster.next_request(),
            job=job.spec.name,
            generation=job.generation,
            member=failure.member,
            incarnation=failure.incarnation,
            cause=failure.cause,
            occurred_at=-1.0,
            detected_at=failure.detected_at,
            detector=failure.detector,
            node=failure.node,
        )


def _nodes_of(cluster: Cluster, job: Job) -> list[str]:
    """Returns the registered nodes that the job uses, starting with the node of its TCPStore."""
    return [node for node in dict.fromkeys([job.tcp_store.node, *slots_by_node(job)]) if node in cluster.nodes]


def _loss(now: float, job: Job, slot: Slot, incarnation: str, why: str) -> Failure:
    return Failure(
        kind="lost",
        member=slot.member,
        incarnation=incarnation,
        rank=slot.rank,
        node=slot.node,
        iteration=job.iteration,
        cause=Cause(kind="node", text=why),
        occurred_at=-1.0,
        detected_at=now,
        published_at=now,
        detector=CUT_OFF,
    )
