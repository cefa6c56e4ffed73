"""The wrapper's timeouts, and calls with a time limit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from types import EllipsisType

from seamark._base.exceptions import TimeoutError
from seamark._worker.activity.progress import Timeouts

HARD = 90.0
"""The default ``hard_timeout``, in seconds."""
INTERRUPTED_AFTER = 60.0
"""The seconds of ``hard_timeout`` that come before the interrupt, unless the script sets that timeout, too."""
GRACE = 5.0
"""The default seconds between SIGTERM and SIGKILL."""
MORE_TIME = "put the line into `with seamark.section(NAME, timeout=SECONDS):`, or raise SEAMARK_WAIT_TIMEOUT"
"""The fix that messages suggest for slow work that looks like a hang."""


def seconds(duration: float | timedelta) -> float:
    """Convert a duration to seconds. Raises a ValueError if it is not above 0."""
    length = duration.total_seconds() if isinstance(duration, timedelta) else float(duration)
    if not length > 0:
        raise ValueError(f"a timeout must be more than 0 seconds, not {duration}")
    return length


def limit(timeout: float | timedelta | None) -> float:
    """Converts a timeout to seconds, and None to 0.0, which means no limit."""
    return 0.0 if timeout is None else seconds(timeout)


def call_within(timeout: float, what: str, function: Callable[[], object]) -> None:
    """Calls ``function`` in another thread, waits for it, and re-raises its exceptions.

    After ``timeout`` seconds, raises a TimeoutError that names ``what``. The thread keeps running.
    """
    raised: list[BaseException] = []

    def call() -> None:
        try:
            function()
        except BaseException as error:
            raised.append(error)

    thread = threading.Thread(target=call, name=f"seamark-{what}", daemon=True)
    thread.start()
    thread.join(timeout)
    if thread.is_alive():
        raise TimeoutError(f"{what} takes longer than {timeout:g} s")
    if raised:
        raise raised[0]


def timeouts(
    *,
    soft: float | timedelta | EllipsisType | None,
    hard: float | timedelta | None,
    grace: float | timedelta,
    initial: float | timedelta | None,
    outside: float | timedelta | None,
    safety: float | None = None,
    idle: float | timedelta | EllipsisType | None = ...,
) -> Timeouts:
    """Returns the timeouts that apply to each rank alone; None means no limit, and ``...`` that none was given.

    Raises:
        ValueError: a timeout is out of range.
    """
    if safety is not None and not 1.0 < safety < float("inf"):
        raise ValueError(
            f"timeout_safety_factor={safety:g} must be more than 1: a step may take longer than those before it"
        )
    first = idle if soft is ... else soft
    interrupted = INTERRUPTED_AFTER if first is ... else limit(first)
    ended = limit(hard)
    if interrupted and ended and ended <= interrupted:
        name = "idle_timeout" if soft is ... else "soft_timeout"
        shorter = f"{interrupted:g} s, unless {name} is shorter" if first is ... else f"{name}={interrupted:g} s"
        raise ValueError(
            f"hard_timeout={ended:g} s must be more than {shorter}: "
            "a rank is interrupted first, and killed only if that does not help"
        )
    found = Timeouts(interrupted, ended, limit(grace), limit(initial), limit(outside), safety or 0.0)
    if soft is not ...:
        return found
    # Without a soft timeout the hard one counts from the interrupt.
    return found._replace(soft=0.0, hard=max(0.0, ended - interrupted), unresponsive=ended if interrupted else 0.0)
