"""Forwards SIGUSR1 and SIGUSR2 from a job's launcher to the job's nodes, until each node has answered."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import JobSignalled, SignalJob
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.job import Job

SIGNALS_KEPT = 1_000
"""Number of recent signal deliveries that are remembered, to recognize retried requests."""


class Delivery(Struct):
    """A signal that is being sent to the nodes of a job."""

    waiting: set[str]
    """Nodes that have not answered yet."""
    answer: JobSignalled
    """The answer to the launcher: the sum of the nodes' answers."""
    launcher: bytes = b""


class Signals:
    """Forwards the signals of all jobs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._deliveries: dict[str, Delivery] = {}

    def forward(self, now: float, route: bytes, job: Job, order: SignalJob) -> list[Effect]:
        """Sends a signal to each node of the job; a repeated request only to the nodes that have not answered."""
        cluster = self._cluster
        delivery = self._deliveries.get(order.signal_id)
        if delivery is None:
            answer = JobSignalled(order.request, order.job, order.signal_id, 0, 0)
            delivery = self._deliveries[order.signal_id] = Delivery({slot.node for slot in job.slots}, answer)
            if len(self._deliveries) > SIGNALS_KEPT:
                del self._deliveries[next(iter(self._deliveries))]
        delivery.waiting = {node for node in delivery.waiting if cluster.beats(now, node)}
        delivery.launcher = route
        delivery.answer = replace(delivery.answer, request=order.request)
        if not delivery.waiting:
            return [Send(route, delivery.answer)]
        return [effect for node in sorted(delivery.waiting) for effect in cluster.to_node(node, order)]

    def answered(self, now: float, route: bytes, report: JobSignalled) -> list[Effect]:
        """Records that a node has signalled its ranks, and answers the launcher once all nodes have done so."""
        delivery = self._deliveries.get(report.signal_id)
        if delivery is None or report.node not in delivery.waiting:
            return []
        delivery.waiting.remove(report.node)
        reached, spared = delivery.answer.reached + report.reached, delivery.answer.spared + report.spared
        delivery.answer = replace(delivery.answer, reached=reached, spared=spared)
        return [] if delivery.waiting else [Send(delivery.launcher, delivery.answer)]
