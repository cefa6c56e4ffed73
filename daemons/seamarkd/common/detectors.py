"""Detector names and cause texts by which daemons classify a ``Failure``, such as a lost node or a job-wide hang.

A failure with the cause ``node`` may also be the report of an agent whose node drains, or be ``CUT_OFF`` or
``QUARANTINE``.
"""

from __future__ import annotations

import re

from seamark.protocol.messages import Cause, Failure

MISSED_HEARTBEATS = "missed heartbeats"
NEVER_HEARD = "never heard"
"""Detector for a node that has not contacted the lighthouse since the lighthouse started."""
REBOOTED = "its agent after the boot"
"""Detector for a node that came back from a reboot, without the job's processes, before its loss was noticed."""
CUT_OFF = "probes of the agents"
"""Detector for a live node whose ranks the coordinator moves because it can't reach the job's other nodes."""
QUARANTINE = "quarantine"
"""Detector for a live node whose ranks the coordinator moves because its hardware may be faulty."""
COORDINATOR = "the coordinator"
"""The detector recorded when the coordinator restarted or moved workers before a failure was published.

This happens, for example, when no lighthouse was running.
"""
FOUND_LATE = frozenset({NEVER_HEARD, REBOOTED})
"""Detectors for node losses that no lighthouse observed, and that therefore happened some time before detection."""
LOST_NODE = FOUND_LATE | {MISSED_HEARTBEATS}
IS_GONE = "is gone"
"""The end of the cause text of a node that is only silent. If there is evidence of its loss, that follows."""
UNKNOWN = "unknown"
"""The incarnation of a lost process that no agent has announced."""
NO_RANK_WORKS = "no rank makes progress"
"""Prefix of the cause text of a job-wide hang. The reporting rank is merely the last one, not the culprit."""
BAD_STEP = "seamark.snapshots.verdicts.BadStep:"
"""Name of the exception that rolls all ranks back after a bad step, as it appears in a cause text."""
A_DRILL = "drill: "
"""Prefix of the cause text of the kill by ``seamark run --drill``."""
PLANNED = frozenset({"joined", "left", "discarded"})
"""The cause kinds of planned restarts, which do not count as faults."""
_PEER_IS_GONE = re.compile(r"gloo/transport.*Connection (closed|reset) by peer|NCCL error.*remote process exited")
"""Matches the Gloo or NCCL error with which a process without the wrapper exits after another rank has died."""


def follows_from_peer(cause: Cause) -> bool:
    """Whether the error only says that another rank is gone."""
    return cause.communication or (cause.kind == "exit" and _PEER_IS_GONE.search(cause.text) is not None)


def hangs_with_its_job(failure: Failure) -> bool:
    """Whether the whole job hangs, and not only this rank."""
    cause = failure.cause
    return failure.kind == "faulted" and cause.kind == "hang" and cause.text.startswith(NO_RANK_WORKS)


def is_only_silent(failure: Failure) -> bool:
    """Whether a node was declared lost for no other reason than its silence."""
    is_unheard = failure.cause.kind == "node" and failure.detector in (MISSED_HEARTBEATS, NEVER_HEARD)
    return is_unheard and failure.cause.text.endswith(IS_GONE)


def is_bad_step(cause: Cause) -> bool:
    """Whether the cause is a rollback after a bad step. Which rank reports it first says nothing about its host."""
    return cause.kind in ("exception", "exit") and bool(bad_step_in(cause.text))


def bad_step_in(text: str) -> str:
    """Returns the message of the BadStep exception in the first line of ``text``, or an empty string."""
    return text.partition("\n")[0].partition(BAD_STEP)[2].strip()


def is_drill(cause: Cause) -> bool:
    """Whether the cause is the kill by ``seamark run --drill``."""
    return cause.kind == "injected" and cause.text.startswith(A_DRILL)


def is_planned(failure: Failure) -> bool:
    """Whether an interruption was planned rather than a fault, such as a rank joining or leaving a draining host."""
    drains = failure.cause.kind == "node" and failure.detector not in (*LOST_NODE, CUT_OFF)
    return failure.cause.kind in PLANNED or drains or is_drill(failure.cause)
