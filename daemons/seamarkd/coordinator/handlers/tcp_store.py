"""The TCPStore of each job: whether its node still has it, and which node starts the next one.

A stored record does not prove that the store runs, because its host may have lost power. So the coordinator asks the
node's agent each time that the agent introduces itself. If the store is gone, another node of the job starts one, and
the lighthouse is told.
"""

from __future__ import annotations

from seamark._protocol.messages import PrepareFailed, PrepareJob, StoreAddress, StoreLost, StoreReady
from seamarkd.coordinator.model.cluster import NODE_SILENT, Cluster
from seamarkd.coordinator.model.effects import Effect, ToLighthouse, persist
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node, take_store
from seamarkd.coordinator.model.nodes.links import unreachable
from seamarkd.coordinator.model.nodes.silent_hosts import waits_for_hosts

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
        job.tcp_store.lost_message = self._store_lost(now, job) if job.tcp_store.node else None
        job.tcp_store.check_at = now + NODE_SILENT

    def check(self, now: float, job: Job) -> list[Effect]:
        """Asks the store's node, which has introduced itself, for the store's address. It may have to start a store."""
        if (
            job.state in ("STARTING", "RUNNING")
            and job.tcp_store.address.port
            and job.tcp_store.next_node in ("", job.tcp_store.node)
        ):
            job.tcp_store.next_node, job.tcp_store.check_at = job.tcp_store.node, now + MOVE_RETRY
            if job.state == "RUNNING":
                job.ranks.request = self._cluster.next_request()
            return self._ask(job, job.tcp_store.node)
        if job.state in ("PENDING", "RESTARTING"):
            # The next start asks for a store.
            job.tcp_store.address, job.tcp_store.node = StoreAddress(), ""
        return []

    def _ask(self, job: Job, node: str) -> list[Effect]:
        return self._cluster.to_node(node, PrepareJob(job.ranks.request, job.spec, store=True))

    def move(self, now: float, job: Job) -> list[Effect]:
        """Asks the first living node of the job that has not refused to start a store; repeated until one answers."""
        cluster = self._cluster
        # The store's own node comes first: if it was only disconnected, it still has the store. Nodes where workers
        # live come next, because a node that is new to the job has to import torch first.
        working = {process.node for process in job.processes.values() if process.alive}
        nodes = dict.fromkeys([job.tcp_store.node, *sorted(slots_by_node(job), key=lambda node: node not in working)])
        cut_off = unreachable(cluster.links, among=slots_by_node(job))
        alive = [
            node
            for node in nodes
            if cluster.beats(now, node) and not cluster.nodes[node].draining and node not in cut_off
        ]
        willing = [node for node in alive if node not in job.tcp_store.refusals]
        job.tcp_store.check_at = now + MOVE_RETRY
        job.tcp_store.next_node = willing[0] if willing else job.tcp_store.node
        if not willing:
            why = "; ".join(job.tcp_store.refusals.values()) if alive else "no other node of the job is available"
            job.texts.say(f"the TCPStore was on node {job.tcp_store.node}, which is gone: {why}")
            job.tcp_store.refusals.clear()
            return cluster.notify_followers(job)
        job.ranks.request = cluster.next_request()
        if job.tcp_store.next_node != job.tcp_store.node:
            node = cluster.nodes.get(job.tcp_store.node)
            gone = f"drains: {node.draining}" if node is not None and node.draining else ""
            gone = gone or cut_off.get(job.tcp_store.node, "is gone")
            job.texts.say(
                f"starts another TCPStore on node {job.tcp_store.next_node}: node {job.tcp_store.node} {gone}"
            )
        return [*self._ask(job, job.tcp_store.next_node), *cluster.notify_followers(job)]

    def ended(self, now: float, job: Job) -> list[Effect]:
        """Requests a TCPStore after the lighthouse was told that the previous one has exited.

        The lighthouse waits for an address, even if it turns out to be unchanged.
        """
        job.tcp_store.lost_message = self._store_lost(now, job)
        return self.move(now, job)

    def ready(self, now: float, job: Job, report: StoreReady) -> list[Effect]:
        """Handles a node's report that the TCPStore is ready, and announces the address if it is new."""
        cluster = self._cluster
        node, job.tcp_store.next_node = job.tcp_store.next_node, ""
        job.tcp_store.refusals.clear()
        if report.store == job.tcp_store.address and node == job.tcp_store.node:
            job.tcp_store.check_at = now
            return []
        before = job.tcp_store.node
        take_store(job, report, node)
        job.tcp_store.lost_message = self._store_lost(now, job)
        job.tcp_store.check_at = now + MOVE_RETRY
        told = cluster.update_nodes(now, job)
        if before != node and before in job.places.former_nodes and all(slot.node != before for slot in job.slots):
            # The job used this node only for the store.
            told += cluster.stop_leftovers(job, before)
        return [persist(job), ToLighthouse(job.tcp_store.lost_message), *told, *cluster.notify_followers(job)]

    def refused(self, now: float, job: Job, report: PrepareFailed) -> list[Effect]:
        """Records that a node can't start the TCPStore, and tries the next node."""
        job.tcp_store.refusals[job.tcp_store.next_node] = report.reason
        return self.move(now, job)

    def _store_lost(self, now: float, job: Job) -> StoreLost:
        return StoreLost(
            request=self._cluster.next_request(),
            job=job.spec.name,
            generation=job.generation,
            store=job.tcp_store.address,
            detected_at=now,
            node=job.tcp_store.node,
        )

    def tick(self, now: float, job: Job) -> list[Effect]:
        """Repeats unanswered requests, and moves the store when its node is silent."""
        if now < job.tcp_store.check_at or job.state != "RUNNING":
            return []
        if (
            waits_for_hosts(job)
            and job.tcp_store.node in slots_by_node(job)
            and not self._cluster.beats(now, job.tcp_store.node)
        ):
            # The ranks can't switch to another store. If the node stays away, they are restarted with a new one.
            return []
        # No event tells of a silent store node that has no worker of the job.
        others = any(self._cluster.beats(now, slot.node) for slot in job.slots)
        if job.tcp_store.next_node or (
            others and job.tcp_store.node and not self._cluster.beats(now, job.tcp_store.node)
        ):
            return self.move(now, job)
        if job.tcp_store.lost_message is None:
            return []
        job.tcp_store.check_at = now + MOVE_RETRY
        return [ToLighthouse(job.tcp_store.lost_message)]
