"""Tracks the silent hosts that jobs wait for, until they are back or are given up (``model/nodes/silent_hosts.py``).

The lighthouse reports a silent node once, and then forgets it. From then on the node is *suspected*, and the
coordinator judges it by the heartbeats that it receives itself. A node stays suspected for a while after its return,
because it may fall silent again before it has registered with the lighthouse.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

from seamark._base.shortening import listed
from seamark._protocol import cause_codes
from seamark._protocol.messages import IS_STOPPING, Cause, Failure, Slot
from seamarkd.common.detectors import IS_GONE, MISSED_HEARTBEATS, UNKNOWN
from seamarkd.coordinator.handlers.failures import Failures
from seamarkd.coordinator.handlers.lifecycle import Lifecycle
from seamarkd.coordinator.handlers.node_history import LATE, NodeHistory
from seamarkd.coordinator.handlers.tcp_store import TcpStores
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.effects import Effect, persist
from seamarkd.coordinator.model.failures.interruptions import as_event
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.nodes.silent_hosts import host_timeout, needs_restart_without, waits_for_hosts

log = logging.getLogger(__name__)

HEARD = 2.0
"""Seconds without a heartbeat after which a suspected node is silent again. Nodes send two per second."""
LEAST_SILENCE = 0.5
"""Seconds for which a node has been silent, at least, when the lighthouse reports it."""


class SilentHosts:
    """Keeps ``JobWaits.silent_since`` up to date, and gives up silent nodes."""

    def __init__(
        self, cluster: Cluster, failures: Failures, lifecycle: Lifecycle, stores: TcpStores, history: NodeHistory
    ) -> None:
        self._cluster = cluster
        self._failures = failures
        self._lifecycle = lifecycle
        self._stores = stores
        self._history = history
        self._ran_at = self._awake_since = -math.inf

    def note_time(self, now: float) -> None:
        """Leaves the time for which this daemon was paused out of all waits. Must be called every second."""
        paused, self._ran_at = now - self._ran_at, now
        if paused <= LATE:
            return
        self._awake_since = now
        for job in self._cluster.jobs.values():
            job.network.suspected_nodes = dict.fromkeys(job.network.suspected_nodes, now)
            job.waits.silent_since = {node: min(now, since + paused) for node, since in job.waits.silent_since.items()}

    def suspect(self, now: float, job: Job, node: str) -> bool:
        """Begins to wait for a silent node. Returns False if the job does not wait, so that the node is lost."""
        self.note_time(now)
        if not waits_for_hosts(job) or not _running_on(job, [node]):
            return False
        if node in job.waits.silent_since:
            return True
        since = min(self._last_heard(node), now - LEAST_SILENCE)
        if now - since >= host_timeout(now, job) or not self._may_wait(job, [node, *job.waits.silent_since]):
            return False
        log.info("a job waits for a silent node", extra={"job": job.spec.name, "node": node})
        job.network.suspected_nodes[node], job.waits.silent_since[node] = now, since
        # The spares are reviewed at once, so that they are warm if the node stays away.
        job.spares.review_at = now
        return True

    def check_start(self, now: float, job: Job) -> list[Effect]:
        """Looks for silent nodes of a starting job, which the lighthouse reports only once they have a worker."""
        effects: list[Effect] = []
        for node in [node for node in slots_by_node(job) if not self._cluster.beats(now, node)]:
            is_expected = node not in self._cluster.nodes and now < self._cluster.settles_at
            if not is_expected and not self.suspect(now, job, node):
                effects += self._failures.node_lost(now, job, node)
        return effects

    def review(self, now: float, job: Job) -> list[Effect]:
        """Updates which suspected nodes are silent, and gives them up if the job has no reason to wait any longer."""
        if not job.network.suspected_nodes:
            return []
        silent = job.waits.silent_since
        running = {slot.node for slot in _running_on(job, job.network.suspected_nodes)}
        for node, doubted_at in list(job.network.suspected_nodes.items()):
            if node in running and not self._is_back(now, job, node):
                job.network.suspected_nodes[node] = now
                silent.setdefault(node, self._last_heard(node))
                continue
            if silent.pop(node, None) is not None and node in running:
                log.info("a silent node is back", extra={"job": job.spec.name, "node": node})
            if node not in running or not waits_for_hosts(job) or now - doubted_at >= NODE_SILENT:
                del job.network.suspected_nodes[node]
        if silent and not (waits_for_hosts(job) and self._may_wait(job, silent)):
            return self.give_up(now, job)
        return [] if job.network.suspected_nodes else [persist(job)]

    def give_up(self, now: float, job: Job) -> list[Effect]:
        """Declares the job's silent nodes lost."""
        cluster, nodes = self._cluster, sorted(job.waits.silent_since)
        job.network.suspected_nodes = {
            node: at for node, at in job.network.suspected_nodes.items() if node not in nodes
        }
        job.waits.forget_reports()
        if job.state in ("STARTING", "RUNNING", "RESTARTING"):
            for slot in _running_on(job, nodes):
                cluster.add_failure(now, job, as_event(job, _loss(now, job, slot)), alone=False)
            for node in nodes:
                self._history.lost(now, node, job.spec.name)
        # The failure that has ended the wait may be a consequence of the silence, such as the timeout of a collective.
        meanwhile = f"while {'node' if len(nodes) == 1 else 'nodes'} {listed(nodes)} did not answer"
        if job.state == "RESTARTING":
            job.restart.reason = f"{meanwhile}, {job.restart.reason}"
            if job.texts.activity != IS_STOPPING:
                job.texts.say(job.restart.reason)
        elif job.state == "STOPPING" and job.ending.outcome == "FAILED":
            job.ending.result = f"{meanwhile}, {job.ending.result}"
        effects = [effect for node in nodes for effect in self._failures.node_lost(now, job, node)]
        if (
            job.state == "RUNNING"
            and job.tcp_store.node in nodes
            and job.tcp_store.next_node in ("", job.tcp_store.node)
        ):
            effects += self._stores.move(now, job)
        effects += self._lifecycle.stop_waiting(now, job, set(nodes))
        return [persist(job), *effects, *cluster.notify_followers(job)]

    def forgotten(self, now: float, node: str) -> list[Effect]:
        """Ends the waits for a node that, according to an operator, will not come back."""
        jobs = [job for job in self._cluster.jobs.values() if node in job.waits.silent_since]
        return [effect for job in jobs for effect in self.give_up(now, job)]

    def introduces_itself(self, now: float, route: bytes, node: str) -> list[Effect]:
        """Restarts the starting jobs that wait for a node, if a new agent has taken its place.

        That agent would start the node's ranks a second time. Of a running job, it reports that it has no ranks.
        """
        known = self._cluster.nodes.get(node)
        if known is None or known.route == route:
            return []
        jobs = [job for job in self._cluster.jobs.values() if job.state == "STARTING"]
        return [effect for job in jobs if node in job.waits.silent_since for effect in self.give_up(now, job)]

    def _may_wait(self, job: Job, nodes: Collection[str]) -> bool:
        """Whether waiting can spare the job a restart. If one of its nodes drains, that restart comes anyway."""
        return needs_restart_without(job, nodes) and not self._cluster.drains(job)

    def _last_heard(self, node: str) -> float:
        known = self._cluster.nodes.get(node)
        return max(self._awake_since, known.last_beat) if known is not None else self._ran_at

    def _is_back(self, now: float, job: Job, node: str) -> bool:
        """Whether a suspected node sends heartbeats again, and has not lost the job's processes with a reboot."""
        known = self._cluster.nodes.get(node)
        if known is None or known.last_beat <= job.network.suspected_nodes[node] or now - known.last_beat >= HEARD:
            return False
        processes = (job.processes.get(slot.member) for slot in _running_on(job, [node]))
        return job.state != "RUNNING" or all(one is None or one.route == known.route for one in processes)


def _running_on(job: Job, nodes: Collection[str]) -> list[Slot]:
    """Returns the job's slots on these nodes whose workers are not known to have ended."""
    ended = job.ranks.finished | job.ranks.failed
    return [slot for slot in job.slots if slot.node in nodes and slot.member not in ended]


def _loss(now: float, job: Job, slot: Slot) -> Failure:
    process = job.processes.get(slot.member)
    who = slot.member, process.incarnation if process is not None else UNKNOWN, slot.rank, slot.node
    cause = Cause(kind="node", text=f"node {slot.node} {IS_GONE}", code=cause_codes.ONLY_SILENT)
    return Failure("lost", *who, job.iteration, cause, -1.0, now, now, MISSED_HEARTBEATS)
