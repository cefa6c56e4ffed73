"""The values of ``Cause.code``, which say what the ``kind`` of a cause leaves open.

The sender of a cause sets its code, so no program has to read its text.
"""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import FailureEvent

OTHER = "other"
"""None of the following. A cause that could have none of them may leave its code empty."""
JOB_HANG = "job hang"
"""No rank makes progress. The failure's rank is only the one that has reported this last, not the culprit."""
ONLY_SILENT = "only silent"
"""A node was declared lost for no other reason than its silence."""
DRILL = "drill"
"""``seamark run --drill`` has killed the rank."""
PAUSE = "pause"
"""The coordinator has stopped the job to make room for one with a higher priority."""
NO_MEMORY = "no memory"
"""The kernel has killed the process, because its host had no memory left."""
BAD_STEP = "bad step"
"""Seamark has raised an exception, so that all ranks roll back after a bad step."""
NO_STORE = "no store"
"""The rank has found no TCPStore."""
NO_BUCKET = "no bucket"
"""The job's own bucket has not answered Seamark's request."""
PEER_GONE = "peer gone"
"""The process has exited with an error of Gloo or NCCL which only says that another rank has died."""
UNCAUGHT = "uncaught"
"""Any other exception has ended the process."""

OF_EXCEPTIONS = frozenset({BAD_STEP, NO_STORE, NO_BUCKET, PEER_GONE, UNCAUGHT})
"""The codes of an exit that an exception has caused."""

BAD_STEP_CLASS = "seamark._engine.bad_steps.verdicts.BadStep"
BY_CLASS = {
    BAD_STEP_CLASS: BAD_STEP,
    "seamark.inprocess.exceptions.StoreUnreachableError": NO_STORE,
    "seamark._objects.store.BucketUnreachableError": NO_BUCKET,
}
"""The codes of Seamark's own exceptions, by the name that a traceback gives their class."""


def without_reporter(event: FailureEvent) -> FailureEvent:
    """Returns the event as users get it. A hang of the whole job then names the job, and no rank or node.

    On the wire it keeps the reporter, from which the coordinator finds the process and its node.
    """
    if event.failure.cause.code != JOB_HANG:
        return event
    return replace(event, failure=replace(event.failure, member=event.job, rank=-1, node=""))
