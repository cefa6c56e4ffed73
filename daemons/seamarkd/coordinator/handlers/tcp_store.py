"""The TCPStore of each job: whether its node still has it, and which node starts the next one.

A stored record does not prove that the store runs, because its host may have lost power. So the coordinator asks the
node's agent each time that the agent introduces itself. If the store is gone, another node of the job starts one, and
the lighthouse is told.
"""

from __future__ import annotations

from seamark.protocol.messages import PrepareFailed, PrepareJob, StoreAddress, StoreLost, StoreReady
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.job import Job, slots_by_node, take_store
from seamarkd.coordinator.model.links import unreachable
from seamarkd.coordinator.model.silent_hosts import waits_for_hosts

MOVE_RETRY = 3.0
"""Seconds after which the coordinator asks again for a new TCPStore, if need be on another node."""


class TcpStores:
    """Checks the TCPStores of started jobs, and moves them to other nodes when needed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def restored(self, now: float, job: Job) -> None:
        """Schedules resending the TCPStore's address to the lighthouse after a coordinator restart.

        The previous coordinator may have exited before sending it.
        """
        job.store_lost_message = self._store_lost(now, job) if job.store_node else None
        job.store_check_at = now + NODE_SILENT

    def check(self, now: float, job: Job) -> list[Effect]:
        """Asks the store's node, which has introduced itself, for the store's address. It may have to start a store."""
        if job.state in ("STARTING", "RUNNING") and job.store.port and job.next_store_node in ("", job.store_node):
            job.next_store_node, job.store_check_at = job.store_node, now + MOVE_RETRY
            if job.state == "RUNNING":
                job.request = self._cluster.next_request()
            return self._ask(job, job.store_node)
        if job.state in ("PENDING", "RESTARTING"):
            # The next start asks for a store.
            job.store, job.store_node = StoreAddress(), ""
        return []

    def _ask(self, job: Job, node: str) -> list[Effect]:
        return self._cluster.to_node(node, PrepareJob(job.request, job.spec, store=True))

    def move(self, now: float, job: Job) -> list[Effect]:
        """Asks the first living node of the job that has not refused to start a store; repeated until one answers."""
        cluster = self._cluster
        # The store's own node comes first: if it was only disconnected, it still has the store. Nodes where workers
        # live come next, because a node that is new to the job has to import torch first.
        working = {process.node for process in job.processes.values() if process.alive}
        nodes = dict.fromkeys([job.store_node, *sorted(slots_by_node(job), key=lambda node: node not in working)])
        cut_off = unreachable(cluster.links, among=slots_by_node(job))
        alive = [
            node
            for node in nodes
            if cluster.beats(now, node) and not cluster.nodes[node].draining and node not in cut_off
        ]
        willing = [node for node in alive if node not in job.store_refusals]
        job.store_check_at = now + MOVE_RETRY
        job.next_store_node = willing[0] if willing else job.store_node
        if not willing:
            why = "; ".join(job.store_refusals.values()) if alive else "no other node of the job is available"
            job.sentence = f"the TCPStore was on node {job.store_node}, which is gone: {why}"
            job.store_refusals.clear()
            return cluster.notify_followers(job)
        job.request = cluster.next_request()
        if job.next_store_node != job.store_node:
            node = cluster.nodes.get(job.store_node)
            gone = f"drains: {node.draining}" if node is not None and node.draining else ""
            gone = gone or cut_off.get(job.store_node, "is gone")
            job.sentence = f"starts another TCPStore on node {job.next_store_node}: node {job.store_node} {gone}"
        return [*self._ask(job, job.next_store_node), *cluster.notify_followers(job)]

    def ended(self, now: float, job: Job) -> list[Effect]:
        """Requests a TCPStore after the lighthouse was told that the previous one has exited.

        The lighthouse waits for an address, even if it turns out to be unchanged.
        """
        job.store_lost_message = self._store_lost(now, job)
        return self.move(now, job)

    def ready(self, now: float, job: Job, report: StoreReady) -> list[Effect]:
        """Handles a node's report that the TCPStore is ready, and announces the address if it is new."""
        cluster = self._cluster
        node, job.next_store_node = job.next_store_node, ""
        job.store_refusals.clear()
        if report.store == job.store and node == job.store_node:
            job.store_check_at = now
            return []
        before = job.store_node
        take_store(job, report, node)
        job.store_lost_message = self._store_lost(now, job)
        job.store_check_at = now + MOVE_RETRY
        told = cluster.update_nodes(now, job)
        if before != node and before in job.former_nodes and all(slot.node != before for slot in job.slots):
            # The job used this node only for the store.
            told += cluster.stop_leftovers(job, before)
        return [persist(job), ToLighthouse(job.store_lost_message), *told, *cluster.notify_followers(job)]

    def refused(self, now: float, job: Job, report: PrepareFailed) -> list[Effect]:
        """Records that a node can't start the TCPStore, and tries the next node."""
        job.store_refusals[job.next_store_node] = report.reason
        return self.move(now, job)

    def _store_lost(self, now: float, job: Job) -> StoreLost:
        return StoreLost(
            request=self._cluster.next_request(),
            job=job.spec.name,
            generation=job.generation,
            store=job.store,
            detected_at=now,
            node=job.store_node,
        )

    def tick(self, now: float, job: Job) -> list[Effect]:
        """Repeats unanswered requests, and moves the store when its node is silent."""
        if now < job.store_check_at or job.state != "RUNNING":
            return []
        if (
            waits_for_hosts(job)
            and job.store_node in slots_by_node(job)
            and not self._cluster.beats(now, job.store_node)
        ):
            # The ranks can't switch to another store. If the node stays away, they are restarted with a new one.
            return []
        # No event tells of a silent store node that has no worker of the job.
        others = any(self._cluster.beats(now, slot.node) for slot in job.slots)
        if job.next_store_node or (others and job.store_node and not self._cluster.beats(now, job.store_node)):
            return self.move(now, job)
        if job.store_lost_message is None:
            return []
        job.store_check_at = now + MOVE_RETRY
        return [ToLighthouse(job.store_lost_message)]
