"""Detector names and questions by which daemons classify a ``Failure``, such as a lost node or a job-wide hang.

A failure with the cause ``node`` may also be the report of an agent whose node drains, or be ``CUT_OFF`` or
``QUARANTINE``.
"""

from __future__ import annotations

import re

from seamark._protocol import cause_codes
from seamark._protocol.messages import Cause, Failure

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
"""The end of the cause text of a node that is only silent."""
UNKNOWN = "unknown"
"""The incarnation of a lost process that no agent has announced."""
NO_RANK_WORKS = "no rank makes progress"
"""Prefix of the cause text of a job-wide hang."""
BAD_STEP = f"{cause_codes.BAD_STEP_CLASS}:"
"""Begins the last line of the traceback of the exception that rolls all ranks back after a bad step."""
PLANNED = frozenset({"joined", "restart", "left", "discarded"})
"""The cause kinds of planned restarts, which do not count as faults."""
_BAD_STEP_MESSAGE = re.compile(r"\bBadStep:(.*)")


def follows_from_peer(cause: Cause) -> bool:
    """Whether the error only says that another rank is gone."""
    return cause.communication or cause.code == cause_codes.PEER_GONE


def hangs_with_its_job(failure: Failure) -> bool:
    """Whether the whole job hangs, and not only this rank."""
    return failure.kind == "faulted" and failure.cause.code == cause_codes.JOB_HANG


def is_only_silent(failure: Failure) -> bool:
    """Whether a node was declared lost for no other reason than its silence."""
    return failure.detector in (MISSED_HEARTBEATS, NEVER_HEARD) and failure.cause.code == cause_codes.ONLY_SILENT


def is_bad_step(cause: Cause) -> bool:
    """Whether the cause is a rollback after a bad step. Which rank reports it first says nothing about its host."""
    return cause.code == cause_codes.BAD_STEP


def bad_step_in(text: str) -> str:
    """Returns the message of the exception in the text of a cause for which `is_bad_step` holds, for display."""
    found = _BAD_STEP_MESSAGE.search(text)
    return found[1].strip() if found else ""


def is_drill(cause: Cause) -> bool:
    """Whether the cause is the kill by ``seamark run --drill``."""
    return cause.code == cause_codes.DRILL


def is_planned(failure: Failure) -> bool:
    """Whether an interruption was planned rather than a fault, such as a rank joining or leaving a draining host."""
    drains = failure.cause.kind == "node" and failure.detector not in (*LOST_NODE, CUT_OFF)
    return failure.cause.kind in PLANNED or drains or is_drill(failure.cause)


def kind_in_words(failure: Failure) -> str:
    """Says whether a member is lost, or has failed and still runs."""
    return "failed" if failure.kind == "faulted" else failure.kind
