"""Job-related constants and helpers shared by the coordinator, the commands, the web page and the lighthouse."""

from __future__ import annotations

from seamark.protocol.messages import JobStatus

ENDED: frozenset[str] = frozenset({"SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"})
"""The states that a job never leaves."""
FAILED_STATES: frozenset[str] = frozenset({"FAILED", "ABORTED"})
RUNS = "runs"
"""The status message of a job that is running normally."""
NO_PROGRESS = "makes no progress"
"""Prefix of the status message of a job whose ranks have only waited or restarted for a while."""
HOSTS_MISSING = "too few hosts have joined"
"""Prefix of the result of a job that timed out waiting for hosts. Its commands then exit with 2, not 1."""
LATE = 60.0
"""Seconds after a short job ends during which another host's command may still fetch its result."""
SESSION_STRIDE = 100
"""Iterations reserved for the processes of one generation."""


def restarts_of(status: JobStatus) -> int:
    """Returns the restart count to display. For a tracked job without the wrapper, full process restarts count."""
    return max(status.restarts, status.generation) if status.tracked else status.restarts


def workers_called(status: JobStatus) -> str:
    """Returns the unit of ``alive`` and ``world_size``: "ranks", or "nodes" for a job that runs a command.

    A command runs once per node, and may start any number of ranks.
    """
    return "nodes" if status.is_command else "ranks"


def first_line(text: str) -> str:
    """The first line of a text."""
    return text.strip().split("\n", 1)[0]
