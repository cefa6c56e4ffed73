"""Words in a ``Failure`` that have a meaning for the daemons: that a whole node is lost, or that the whole job hangs.

A failure with the cause ``node`` may also be the report of an agent whose node drains, or be ``CUT_OFF`` or
``QUARANTINE``.
"""

from __future__ import annotations

import re

from seamark.protocol.messages import Cause, Failure

MISSED_HEARTBEATS = "missed heartbeats"
NEVER_HEARD = "never heard"
"""The node has not introduced itself since the lighthouse was started."""
REBOOTED = "its agent after the boot"
"""The node was back, without the job's processes, before it was missed."""
CUT_OFF = "probes of the agents"
"""The coordinator moves the ranks of a node that lives, because it can't reach other nodes of the job."""
QUARANTINE = "quarantine"
"""The coordinator moves the ranks of a node that lives, because its hardware may be bad."""
COORDINATOR = "the coordinator"
"""The detector recorded when the coordinator restarted or moved workers before a failure was published.

This happens, for example, when no lighthouse was running.
"""
FOUND_LATE = frozenset({NEVER_HEARD, REBOOTED})
"""No lighthouse saw the node go, so it was lost some time before this was detected."""
LOST_NODE = FOUND_LATE | {MISSED_HEARTBEATS}
UNKNOWN = "unknown"
"""The incarnation of a lost process that no agent has announced."""
NO_RANK_WORKS = "no rank makes progress"
"""The cause of a hang of the whole job begins with this. The rank that reports it is only the last one."""
BAD_STEP = "seamark.snapshots.verdicts.BadStep:"
"""The exception with which all ranks go back after a bad step."""
PLANNED = frozenset({"joined", "left", "discarded"})
"""Causes of a restart that is no fault."""
_PEER_IS_GONE = re.compile(r"gloo/transport.*Connection (closed|reset) by peer|NCCL error.*remote process exited")
"""In the last error of a process without the wrapper, which ends when another rank is gone."""


def follows_from_peer(cause: Cause) -> bool:
    """Whether the error only says that another rank is gone."""
    return cause.communication or (cause.kind == "exit" and _PEER_IS_GONE.search(cause.text) is not None)


def hangs_with_its_job(failure: Failure) -> bool:
    """Whether the whole job hangs, and not only this rank."""
    cause = failure.cause
    return failure.kind == "faulted" and cause.kind == "hang" and cause.text.startswith(NO_RANK_WORKS)


def is_bad_step(cause: Cause) -> bool:
    """Whether the ranks repeat a step. Which of them says so first tells nothing about its host."""
    return cause.kind in ("exception", "exit") and bool(bad_step_in(cause.text))


def bad_step_in(text: str) -> str:
    """What was wrong with the step, if the first line of a cause is about a bad one; otherwise empty."""
    return text.partition("\n")[0].partition(BAD_STEP)[2].strip()


def is_planned(failure: Failure) -> bool:
    """Whether nothing has failed. A rank that joins, or leaves a host that drains, also interrupts the others."""
    drains = failure.cause.kind == "node" and failure.detector not in (*LOST_NODE, CUT_OFF)
    return failure.cause.kind in PLANNED or drains
