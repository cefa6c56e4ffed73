"""Puts the codes of a job's status into words."""

from __future__ import annotations

from seamark._protocol.messages import (
    ALL_RESTARTED,
    CONTINUED_WITHOUT,
    HAS_COMPLETED,
    IS_IMPORTING,
    IS_PREPARING,
    IS_RUNNING,
    IS_STARTING,
    IS_STOPPING,
    IS_SUBMITTED,
    REPAIRED,
    REPLACED,
    JobStatus,
)
from seamarkd.common.counts import counted
from seamarkd.common.jobs import restarts_of

ROUTINE = {
    IS_SUBMITTED: "is waiting for nodes",
    IS_PREPARING: "is starting its fork servers",
    IS_IMPORTING: "is importing torch",
    IS_STARTING: "is starting its workers",
    IS_RUNNING: "is running",
    HAS_COMPLETED: "has completed on all ranks",
    IS_STOPPING: "is stopping its workers",
}
"""The activities that every healthy job passes through."""
KINDS_OF_RESTARTS = {REPAIRED: "in process", REPLACED: "by a replacement", ALL_RESTARTED: "of all processes"}


def state_of(status: JobStatus) -> str:
    """Returns a job's state in one word."""
    return "paused" if status.is_paused else status.state.lower()


def activity_of(status: JobStatus) -> str:
    """Describes what a job is doing, in words that follow its name."""
    if status.saving is not None:
        # The ranks may still save a later step than the one that a host has begun with.
        return f"is saving its state to {status.saving.directory}"
    return ROUTINE.get(status.activity, status.sentence)


def restarts_in_words(status: JobStatus) -> str:
    """Counts a job's restarts, with their kinds unless all had new processes of one kind, and its unreplaced losses."""
    total = restarts_of(status)
    kinds = {words: status.outcomes[kind] for kind, words in KINDS_OF_RESTARTS.items() if status.outcomes.get(kind)}
    text = counted(total, "restart") if total else "no restart"
    if len(kinds) > 1:
        text += ": " + " and ".join(f"{count} {words}" for words, count in kinds.items())
    elif status.outcomes.get(REPAIRED):
        text += f" {KINDS_OF_RESTARTS[REPAIRED]}"
    if losses := status.outcomes.get(CONTINUED_WITHOUT):
        text += f", {counted(losses, 'failure')} without a replacement"
    return text
