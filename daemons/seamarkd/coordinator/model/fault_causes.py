"""What an incident says about the job itself: whether the fault is its own, and which rank and line caused it."""

from __future__ import annotations

import re

from seamark.failures.repeats import is_own
from seamark.hangs.callstack import Call, in_users_code
from seamark.protocol.messages import Failure, Incident
from seamark.shortening import without_full_stop
from seamarkd.common.detectors import hangs_with_its_job
from seamarkd.common.jobs import first_line
from seamarkd.common.worker_exits import CRASHES
from seamarkd.coordinator.model.restart_limits import Kind

PLACES_NAMED = 3
LINES_SHOWN = 20
_FRAME = re.compile(r'File "(.*)", line (\d+), in (.*)')
_DUMPED = re.compile(r'File "(.*)", line (\d+) in (.*)')
"""``faulthandler`` writes no comma there, and the innermost call first."""


def kind_of(incident: Incident, *, shows_progress: bool) -> Kind | None:
    """None if the job is not to blame, as for a lost host.

    A job that never shows its progress may well get further between two crashes, so it has all of ``--max-restarts``.
    """
    cause = _root(incident).cause
    match cause.kind:
        case "hang":
            return "own"
        case "exception":
            return "own" if is_own(cause.text) and not cause.communication else "outage"
        case "signal" if cause.status in CRASHES and shows_progress:
            return "own"
        case "exit" | "signal":
            return "death"
    return None


def cause_of(incident: Incident, directory: str) -> str:
    """The rank, the fault and its line, as a part of a sentence. Files are named relative to this directory."""
    root = _root(incident)
    what = without_full_stop(first_line(root.cause.text))
    match root.cause.kind:
        case "store":
            return "its TCPStore ended; store.log, beside the logs of the ranks, says why"
        case "hang":
            # The lines after the first say where the ranks are, and their callers are indented.
            lines = [line for hang in _hangs(incident) for line in hang.cause.text.splitlines()[1:]]
            places = "; ".join([line for line in lines if not line.startswith(" ")][:PLACES_NAMED])
            who = "it hangs" if hangs_with_its_job(root) else f"rank {root.rank} hangs"
            return f"{who}: {places or what}"
        case "exception":
            return f"rank {root.rank} raised {what}{_place(root.cause.text, directory)}"
    place = _place("\n".join(incident.log_tail), directory)
    return f"rank {root.rank} {what}{place}"


def raised_on(incident: Incident) -> str:
    """The node of the rank that raised an exception or exited with an error; empty for other faults."""
    root = _root(incident)
    return root.node if root.cause.kind in ("exception", "exit") else ""


def lines_of(incident: Incident) -> list[str]:
    """The traceback, or the end of the log. That of a rank that hangs has only the stacks of its threads."""
    cause = _root(incident).cause
    if cause.kind == "hang":
        return []
    if cause.kind != "exception":
        return incident.log_tail
    return cause.text.splitlines()[: -1 if is_own(cause.text) else None][-LINES_SHOWN:]


def _root(incident: Incident) -> Failure:
    """A rank that is replaced because it can't be interrupted has not caused the fault."""
    return next((failure for failure in incident.failures if failure.cause.kind != "stuck"), incident.failures[0])


def _hangs(incident: Incident) -> list[Failure]:
    return [failure for failure in incident.failures if failure.cause.kind in ("hang", "stuck")]


def _place(traceback: str, directory: str) -> str:
    calls = [Call(file, int(line), function) for file, line, function in reversed(_FRAME.findall(traceback))]
    calls = calls or [Call(file, int(line), function) for file, line, function in _DUMPED.findall(traceback)]
    return "".join(f", at {call.told(directory)}" for call in in_users_code(calls)[:1])
