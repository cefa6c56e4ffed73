"""What ranks do while a job makes no progress, and what Seamark waits for before it restarts the job."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Duration, Moment, Part, Remark, Short, Text

WORKS, IN_COLLECTIVE, ELSEWHERE, COMPUTES = "works", "in a collective", "waits elsewhere", "computes"
STOPPED, IN_DEBUGGER = "stopped", "in a debugger"
"""The values of ``Stall.activity``. ``WORKS`` also stands for a rank about which nothing is known."""
SILENT_HOST = "silent host"


class Stall(Part, frozen=True):
    """What a rank does while it makes no progress. A timeout of 0 means no limit.

    Attributes:
        rank: the rank; its own number if a launcher has started it.
        activity: what it does. ``IN_COLLECTIVE`` includes waiting for its GPU.
        seconds: the time since its last step, batch, forward pass or collective.
        idle: the time for which it has done no work. With ``IN_COLLECTIVE``, the time that it has spent in this wait.
        line: the innermost line of the user's code, such as ``train.py:41 in evaluate``; empty if it is not known.
        deadlock_timeout: how long all ranks may wait in collectives.
        wait_timeout: how long this rank may do no work.
        step_timeout: how long this rank may make no progress, even if it computes.
        is_first_step: whether the loop or iteration has had no step yet. The step timeout does not apply then.
    """

    rank: Count
    activity: Short = WORKS
    seconds: Duration = 0.0
    idle: Duration = 0.0
    line: Remark = ""
    deadlock_timeout: Duration = 0.0
    wait_timeout: Duration = 0.0
    step_timeout: Duration = 0.0
    is_first_step: bool = False


class Wait(Part, frozen=True):
    """Describes what a running job waits for, and until when.

    Attributes:
        kind: ``SILENT_HOST``, or the ``Stall.activity`` of the ranks that are waited for.
        text: who is waited for and where, such as ``rank 1 waits at train.py:41 in evaluate``.
        waited_for: the seconds that this has lasted.
        restarts_in: the seconds until Seamark restarts the job; -1 if it waits without a limit.
        setting: the environment variable that sets the limit.
    """

    kind: Short
    text: Text
    waited_for: Duration
    restarts_in: Moment = -1.0
    setting: Short = ""
