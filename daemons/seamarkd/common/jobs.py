"""Job-related constants and helpers shared by the coordinator, the commands, the web page and the lighthouse."""

from __future__ import annotations

from collections.abc import Sequence

from seamark._base.secret_values import shown_line, stored_arguments
from seamark._protocol.messages import RESTARTS, JobSpec, JobStatus

ENDED: frozenset[str] = frozenset({"SUCCEEDED", "FAILED", "ABORTED", "CANCELLED"})
"""The states that a job never leaves."""
FAILED_STATES: frozenset[str] = frozenset({"FAILED", "ABORTED"})
PROGRAM = "seamark._program"
"""The module that a worker runs for ``--no-python`` or a command. It starts the user's program."""
LATE = 60.0
"""Seconds after a short job ends during which another host's command may still fetch its result."""
SESSION_STRIDE = 100
"""Iterations reserved for the processes of one generation."""


def restarts_of(status: JobStatus) -> int:
    """Returns the number of a job's restarts: in process, by a replacement, or of all processes."""
    return sum(status.outcomes.get(outcome, 0) for outcome in RESTARTS)


def workers_called(status: JobStatus) -> str:
    """Returns the unit of ``alive`` and ``world_size``: "ranks", or "nodes" for a job that runs a command.

    A command runs once per node, and may start any number of ranks.
    """
    return "nodes" if status.is_command else "ranks"


def shown_command(spec: JobSpec) -> str:
    """Returns a job's script and arguments for people, without the values that may be secret."""
    if spec.argv[0] == PROGRAM:
        return shown_line(spec.argv[1:])
    return "-m " * spec.module + shown_line(spec.argv)


def stored_command(argv: Sequence[str]) -> list[str]:
    """Returns what a standalone job's database keeps of ``JobSpec.argv``, which is enough to recognize it."""
    return [*argv[:1], *stored_arguments(argv[1:])]


def first_line(text: str) -> str:
    """The first line of a text."""
    return text.strip().split("\n", 1)[0]
