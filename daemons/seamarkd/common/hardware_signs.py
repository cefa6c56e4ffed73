"""Classifies faults by whether hardware may have caused them. Agents run health checks; the coordinator counts signs.

| class | faults | consequence |
|---|---|---|
| a sign | a crash in native code, a GPU error, or an irreproducible result | health checks; counts against the host |
| unplaced | a hang or a communication error, whose cause may be on any host | health checks |
| neither | any other exception or exit code, a kill, out of memory, a drill | nothing |
"""

from __future__ import annotations

import re
import signal

from seamark._base.shortening import shortened
from seamark._failures.kinds import MESSAGES
from seamark._protocol.messages import (
    Cause,
    HardwareReport,
    MemberFaulted,
    Message,
    RankReport,
    WorkerExited,
)
from seamarkd.common.worker_exits import CRASHES, exit_cause

UNCHECKED = "its health checks have not ended yet"
"""The reason that an agent gives for refusing jobs while its health checks are still running."""
LONGEST_SIGN = 200

_OF_HARDWARE = re.compile("|".join(regex for regex, kind in MESSAGES if kind == "hardware"))
_OF_A_GPU = re.compile(
    "|".join(
        [
            _OF_HARDWARE.pattern,
            # A wrong kernel causes these too, but then the fault follows its rank.
            r"\bCUDA error: (unspecified launch failure|unknown error|misaligned address)",
            r"\bCUDA error: an illegal (memory access|instruction)",
            r"\bGPU has fallen off the bus\b",
            # The host's fabric manager does not run.
            r"\b(CUDA error|Error 802): system not yet initialized",
        ]
    )
)
_OF_PEERS = re.compile(r"gloo/transport|\bgloo::|ProcessGroupNCCL|\bNCCL error\b|\bDist(Backend|Network|Store)Error\b")
_NO_MEMORY = re.compile(r"\bbad_alloc\b|\bout of memory\b|\bCannot allocate memory\b")


def sign_in_exit(report: WorkerExited) -> str:
    """Describes evidence of a hardware failure in a worker's exit. Returns a sentence fragment or an empty string."""
    if not _is_fault(report) or report.hang:
        return ""
    cause = exit_cause(report.status, report.log_tail)
    if cause.kind != "signal":
        return shortened(cause.text, LONGEST_SIGN) if _OF_A_GPU.search(cause.text) else ""
    if cause.status != signal.SIGABRT:
        return cause.text if cause.status in CRASHES else ""
    # Libraries also abort when a peer is gone, and when memory is short.
    tail = "\n".join(report.log_tail)
    if error := _OF_A_GPU.search(tail):
        return f"{cause.text} after {error.group()}"
    return "" if _OF_PEERS.search(tail) or _NO_MEMORY.search(tail) else cause.text


def sign_in_cause(cause: Cause) -> str:
    """Describes evidence of a hardware failure in the exception that ended a wrapped function.

    Returns a sentence fragment, or an empty string if there is no evidence.
    """
    first = cause.text.partition("\n")[0]
    return shortened(f"raised {first}", LONGEST_SIGN) if cause.kind == "exception" and _OF_A_GPU.search(first) else ""


def names_the_hardware(sign: str) -> bool:
    """Whether ``sign`` is a hardware error that no script can cause, unlike a crash or an illegal memory access."""
    return bool(_OF_HARDWARE.search(sign))


def is_unplaced(fault: Cause | WorkerExited) -> bool:
    """Whether the fault is a hang or a communication error, which hardware on any of the job's hosts could cause."""
    if isinstance(fault, Cause):
        return fault.communication or fault.kind in ("hang", "stuck")
    by_itself = fault.status > 0 or fault.status == -signal.SIGABRT
    return _is_fault(fault) and bool(fault.hang or (by_itself and any(map(_OF_PEERS.search, fault.log_tail))))


def calls_for_checks(message: Message) -> bool:
    """Whether an agent that sends this message runs its health checks."""
    match message:
        case WorkerExited():
            return bool(sign_in_exit(message)) or is_unplaced(message)
        case MemberFaulted():
            return bool(sign_in_cause(message.cause)) or is_unplaced(message.cause)
        case RankReport():
            return isinstance(message.report, HardwareReport)
    return False


def _is_fault(report: WorkerExited) -> bool:
    return not (report.ordered or report.completed or report.discarded or report.drains)
