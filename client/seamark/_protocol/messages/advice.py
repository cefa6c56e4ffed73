"""The codes with which notes and the end of a job say what happened, so that no program has to read their texts."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Given, Part, Short, Text

BUCKET_UNREACHABLE = "bucket unreachable"
"""The job has ended because its own bucket did not answer."""
HOSTS_MISSING = "hosts missing"
"""The job has ended because too few hosts have joined in time."""
INTERRUPTED_BY_USER = "interrupted"
"""The user has ended the job with Ctrl-C."""
REFUSED = "refused"
"""Seamark has refused the run, and would refuse the same command again."""
OTHER_EXPERIMENT = "other experiment"
"""The saved state belongs to another experiment. The job's options start a child of that run."""
STOPPED_AS_DIFFERENT = "differs"
"""The run has no way to continue exactly, and would need ``--accept-difference``."""
OTHER_END = "other"
"""The job has ended for a reason that no other code names."""

NOT_PROTECTED = "not protected"
"""The code of a note which says that a training runs without snapshots."""
FOR_NEXT_JOB = "for the next job"
"""The code of a note without which the same command would not resume the run."""
NOT_THE_HOST = "not the host"
"""The code of a note which says that a fault has followed its rank to another host."""
STOPPED_RUN = "stopped run"
"""The code of a note which names an unfinished run of the same script with other arguments."""
SAVES_WORK_AGAIN = "saves work again"
"""The code of a note which says that an outage of the checkpoint directory is over."""
GPU_WAIT = "gpu wait"
"""The code of a note which says that a restart waits for GPU memory, or that this wait is over."""
OF_ONE_RANK = "of one rank"
"""The code of a note with its sender's rank in a name, until the same note of another rank is joined with it."""
DETAIL = "detail"
"""The code of a note that asks nothing of the user. Only ``--verbose`` and ``seamark why`` show it."""
OTHER_NOTE = "other"
"""The code of any other note."""


class NoteSender(Part, frozen=True):
    """The place of a rank in its job. The coordinator does not know the ranks that a launcher has started."""

    rank: Count
    local_rank: Count
    world_size: Count


class Note(Part, frozen=True, tag="note"):
    """A text for the user's terminal.

    Attributes:
        code: its kind, if a program treats it in a special way.
        options: the words that the text suggests adding to ``seamark run``, such as ``("--resume-from", "runs/a")``.
        sender: the rank that has sent it, if it is on its way from one.
    """

    text: Text
    code: Short = ""
    options: tuple[Given, ...] = ()
    sender: NoteSender | None = None
