"""Which incidents are faults, and what their records in the accounts say. Pure functions."""

from __future__ import annotations

import math

from msgspec.structs import replace

from seamark.protocol.messages import Cause, Failure, FaultCost, Incident
from seamark.shortening import shortened
from seamarkd.common.detectors import CUT_OFF, LOST_NODE
from seamarkd.common.worker_exits import signal_name
from seamarkd.coordinator.model.job import Job, first_line

PLANNED = frozenset({"joined", "left", "discarded"})
"""Causes of a restart that is no fault."""
LONGEST_TEXT = 200
"""Characters of a cause in a record. A record with a longer one could not be read again."""
LONGEST_SILENCE = 30.0
"""Seconds after which a silent node is surely found out."""
WORDS = {
    "store": "TCPStore lost",
    "node": "host lost",
    "stuck": "stuck",
    "heartbeat": "no heartbeat",
    "gone": "process gone",
    "hang": "hang",
    "injected": "drill",
}


def is_fault(incident: Incident) -> bool:
    """Whether an incident is a fault, and not only a planned interruption."""
    return not is_planned(incident.failures[0])


def is_planned(failure: Failure) -> bool:
    """Whether nothing has failed. A rank that joins, or leaves a host that drains, also interrupts the others."""
    drains = failure.cause.kind == "node" and failure.detector not in (*LOST_NODE, CUT_OFF)
    return failure.cause.kind in PLANNED or drains


def described(fault: FaultCost, job: Job, root: Failure) -> FaultCost:
    """The record with the present root cause of its incident. A better one may be reported late."""
    host = root.node or (job.store_node if root.cause.kind == "store" else "")
    cause, text = (shortened(one, LONGEST_TEXT) for one in (cause_word(root.cause), first_line(root.cause.text)))
    return replace(fault, cause=cause, text=text, host=host, rank=root.rank)


def stood_still(root: Failure) -> float:
    """For how many seconds at most the other ranks had waited for the one that failed, before this was found out."""
    if root.cause.kind == "hang":
        return math.inf
    return LONGEST_SILENCE if root.cause.kind in ("stuck", "heartbeat", "node") else 0.0


def cause_word(cause: Cause) -> str:
    """The cause in a word or two, by which faults are counted: ``SIGKILL``, ``exit code 3``, ``ValueError``."""
    if cause.kind == "signal":
        return signal_name(cause.status) if cause.status else "killed"
    if cause.kind == "exit":
        return f"exit code {cause.status}" if cause.status >= 0 else first_line(cause.text).partition(":")[0]
    if cause.kind == "exception":
        return first_line(cause.text).partition(":")[0].rpartition(".")[2] or "exception"
    return WORDS.get(cause.kind, cause.kind)
