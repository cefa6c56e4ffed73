"""What has happened since this coordinator started, for its metrics."""

from __future__ import annotations

from typing import get_args, get_type_hints

from seamark.protocol.messages import Cause, Failure, Incident
from seamarkd.common.one_clock import on_one_clock
from seamarkd.common.timeline import segments, total
from seamarkd.coordinator.model.fault_costs import is_fault, is_planned
from seamarkd.coordinator.model.node_states import NO_FAULTS
from seamarkd.metrics.reading import Histogram

FAULTS = tuple(kind for kind in get_args(get_type_hints(Cause)["kind"]) if kind not in NO_FAULTS)
"""The causes of faults."""
ENDINGS = ("SUCCEEDED", "FAILED", "ABORTED", "CANCELLED")
RECOVERY_LIMITS = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
COMMIT_LIMITS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)


class Counts:
    """All numbers begin with 0, so that Prometheus sees the first rise."""

    def __init__(self) -> None:
        self.faults = dict.fromkeys(FAULTS, 0)
        self.function_restarts = 0
        self.process_restarts = 0
        self.endings = dict.fromkeys(ENDINGS, 0)
        self.recoveries = Histogram(RECOVERY_LIMITS)
        self.commits = Histogram(COMMIT_LIMITS)
        self.failed_commits = 0

    def failed(self, incident: Incident, failure: Failure) -> None:
        """Counts a new failure of an incident, if it is a fault.

        The ranks of a lost node are one fault. Errors that only say that a peer is gone are none, and neither are
        ranks that leave a node which drains.
        """
        cause = failure.cause
        if cause.kind not in self.faults or cause.communication or is_planned(failure):
            return
        if cause.kind == "node" and sum(_same_node(failure, one) for one in incident.failures) > 1:
            return
        self.faults[cause.kind] += 1

    def recovered(self, incident: Incident) -> None:
        """Counts the time of a fault after which all ranks compute again."""
        if is_fault(incident):
            self.recoveries.add(total(segments(on_one_clock(incident))))


def _same_node(failure: Failure, other: Failure) -> bool:
    return other.cause.kind == "node" and other.node == failure.node
