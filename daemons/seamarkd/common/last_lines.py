"""The sentences that commands up to 0.6.0 search for in a job's status. Don't reword them, and don't show them.

Later commands read codes instead, and have words of their own.
"""

from __future__ import annotations

from collections.abc import Iterable

from seamark._protocol.messages import (
    HAS_COMPLETED,
    IS_IMPORTING,
    IS_PREPARING,
    IS_RUNNING,
    IS_STARTING,
    IS_STOPPING,
    IS_SUBMITTED,
    NO_KEPT_STATE,
    NO_KNOWN_STEP,
    RESUME,
    RESUME_IF_LOADED,
    Note,
)

SUBMITTED = "waits for nodes"
PREPARES = "starts the fork servers and the TCPStore"
IMPORTS = "starts the fork servers (they import torch) and the TCPStore"
STARTS = "starts the workers"
RUNS = "runs"
COMPLETED = "all ranks completed"
STOPS = "stops the workers"
ROUTINE = {
    SUBMITTED: IS_SUBMITTED,
    PREPARES: IS_PREPARING,
    IMPORTS: IS_IMPORTING,
    STARTS: IS_STARTING,
    RUNS: IS_RUNNING,
    COMPLETED: HAS_COMPLETED,
    STOPS: IS_STOPPING,
}
"""The sentences that every healthy job passes through, with their codes."""
SAVES = "saves step"
"""The prefix of a job's status while it writes an emergency checkpoint."""
NO_PROGRESS = "makes no progress"
"""The prefix of the status of a job whose ranks have only waited or restarted for a while."""
TOO_FEW_HOSTS = "too few hosts have joined"
"""The prefix of the result of a job that has waited for hosts in vain."""

NOTHING_KNOWN = "no step is on the disk, unless the script has saved one by itself"
NOTHING_KEPT = "Seamark keeps no saved state of this job"
GOES_ON = "to go on from there, run the job's command again"
LESS_MEMORY = "to need less GPU memory, halve the batch size and double the gradient accumulation"
CLOSING = {
    NO_KNOWN_STEP: NOTHING_KNOWN,
    NO_KEPT_STATE: NOTHING_KEPT,
    RESUME: GOES_ON,
    RESUME_IF_LOADED: f"{GOES_ON}, if the script loads that state",
}
"""The closing lines of a job, by their codes."""


def for_older_commands(lines: Iterable[Note]) -> str:
    """Returns a job's closing lines as the text of ``JobStatus.saved``."""
    return "\n".join(CLOSING.get(line.code, line.text) for line in lines)
