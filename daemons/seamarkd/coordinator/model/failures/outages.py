"""Decides whether a job waits for an outage of the network or of storage, when it tries again, and when it gives up.

Ranks recognize the errors (``seamark._failures.outages``), and report them before they exit. The verdict comes when all
workers have stopped, because the first exit may be that of a rank which has only lost its peer. The tries count toward
none of the limits in ``restart_limits.py``.
"""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Collection, Iterable
from typing import NamedTuple

from seamark._base.job_settings import OUTAGE_TIMEOUT
from seamark._failures.backoff import SHORT_LIFE
from seamark._protocol.messages import WorkerExited
from seamarkd.common.hardware_signs import is_unplaced
from seamarkd.common.worker_exits import exception_in

PAUSES = (0.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""Seconds before each try. The first is immediate, as after any failure, and the last pause repeats."""
LONGEST_ERROR = 400


class Outage(NamedTuple):
    """The failures of a job by an outage since it last made progress.

    Attributes:
        began: the time of the first failure.
        deadline: a failure at this time or later ends the job.
        failures: their number.
        generation: the processes of the latest failure.
        cause: the rank and the exception of the latest report.
    """

    began: float
    deadline: float
    failures: int
    generation: int
    cause: str = ""


def after_failure(outage: Outage | None, now: float, generation: int, timeout: float, cause: str) -> Outage:
    """Returns ``outage`` with another failure, or an outage that begins with this failure."""
    if outage is None:
        return Outage(now, now + timeout, 1, generation, cause)
    return outage._replace(failures=outage.failures + 1, generation=generation, cause=cause or outage.cause)


def pause_before_try(outage: Outage, now: float) -> float | None:
    """Returns the seconds until the next try, or None if the job gives up. The last try starts at the deadline."""
    if now >= outage.deadline:
        return None
    return min(PAUSES[min(outage.failures, len(PAUSES)) - 1], outage.deadline - now)


def is_brief(outage: Outage, seconds: float) -> bool:
    """Whether a try that has run for ``seconds`` is too short to have trained, as far as its length can tell."""
    return seconds < min(outage.deadline - outage.began, SHORT_LIFE)


def outlasts(outage: Outage, seconds: float) -> bool:
    """Whether a try that has run for ``seconds`` without progress shows that the outage had ended.

    A job without snapshots may need hours to get back to the step at which it failed.
    """
    return seconds > max(outage.deadline - outage.began, SHORT_LIFE)


def has_other_cause(exits: Iterable[WorkerExited], reporters: Collection[str]) -> bool:
    """Whether a rank that reported no outage has failed by itself, which may have broken the others' connections."""
    others = (one for one in exits if one.member not in reporters and not (one.ordered or is_unplaced(one)))
    # A library may abort without a word when its peer is gone.
    return any(exception_in(one.log_tail) if one.status >= 0 else one.status != -signal.SIGABRT for one in others)


def waiting(outage: Outage, now: float, pause: float, unix_offset: float) -> str:
    """The job's status before a try. It has times of day, so that it stays true throughout the pause."""
    when = f"in {pause:.0f} s, at {_time_of_day(now + pause + unix_offset)}" if pause >= 1.0 else "now"
    until = "it is cancelled" if outage.deadline == math.inf else _time_of_day(outage.deadline + unix_offset)
    return f"{outage.cause}; this may be an outage, so the job tries again {when}, and keeps trying until {until}"


def given_up(outage: Outage, now: float) -> str:
    """The result of a job whose outage has outlasted the deadline."""
    return (
        f"{outage.cause}; the job has failed {outage.failures} times in {now - outage.began:.0f} s without progress. "
        f"To wait longer for an outage, raise {OUTAGE_TIMEOUT}"
    )


def _time_of_day(unix: float) -> str:
    return time.strftime("%H:%M:%S %Z", time.localtime(unix))
