"""Terms about jobs that the coordinator shares with the commands, the web page and the lighthouse."""

from __future__ import annotations

from seamark.protocol.messages import JobStatus

ENDED: frozenset[str] = frozenset({"SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"})
"""The states that a job never leaves."""
FAILED_STATES: frozenset[str] = frozenset({"FAILED", "ABORTED"})
RUNS = "runs"
"""The sentence about a job that simply runs."""
NO_PROGRESS = "makes no progress"
"""Start of the sentence about a job whose ranks have only waited or restarted for a while."""
HOSTS_MISSING = "too few hosts have joined"
"""The result of a job that has given up waiting starts with these words. Its commands then exit with 2, not 1."""
LATE = 60.0
"""Seconds after the end of a short job in which the command of another host may still come for its result."""
SESSION_STRIDE = 100
"""Iterations reserved for the processes of one generation."""


def restarts_of(status: JobStatus) -> int:
    """The restarts that a user expects to see: for a tracked job without the wrapper, those of all processes."""
    return max(status.restarts, status.generation) if status.tracked else status.restarts


def workers_called(status: JobStatus) -> str:
    """What ``alive`` and ``world_size`` count. A command runs once on each node, and starts any number of ranks."""
    return "nodes" if status.is_command else "ranks"


def first_line(text: str) -> str:
    """The first line of a text."""
    return text.strip().split("\n", 1)[0]
