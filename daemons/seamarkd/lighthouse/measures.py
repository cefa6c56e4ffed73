"""The values of the lighthouse's metrics, from its state. ``seamarkd/metrics/catalogue.py`` explains them."""

from __future__ import annotations

from seamarkd.lighthouse.core import Lighthouse
from seamarkd.metrics.reading import Reading


def measure(lighthouse: Lighthouse, now: float) -> Reading:
    """Computes the lighthouse's metrics, except for the timer and socket metrics that ``LighthouseShell`` adds."""
    watch = lighthouse.nodes
    nodes = watch.nodes.values()
    overdue = sum(now - node.last_beat > node.patience.suspect for node in nodes)
    return {
        "seamark_heartbeat_nodes": {"on_time": len(nodes) - overdue, "overdue": overdue},
        "seamark_heartbeat_interval_seconds": watch.beat_interval,
        "seamark_heartbeat_age_seconds": max((now - node.last_beat for node in nodes), default=0.0),
        "seamark_network_suspect": float(watch.sentence != ""),
        "seamark_waiting_jobs": sum(group.waits for group in lighthouse.groups.values()),
    }
