"""The wrapper's timeouts, and calls with a time limit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from types import EllipsisType

from seamark._base.exceptions import TimeoutError
from seamark._worker.activity.progress import Timeouts

IDLE, STEP, HARD, GRACE = 60.0, 3600.0, 90.0, 5.0
"""The default timeouts, in seconds."""
MORE_TIME = (
    "put the line into `with seamark.section(NAME, timeout=SECONDS):`, "
    "or raise SEAMARK_WAIT_TIMEOUT (with seamark.Wrapper: idle_timeout)"
)
"""The fix that messages suggest for slow work that looks like a hang."""


def seconds(duration: float | timedelta) -> float:
    """Convert a duration to seconds. Raises a ValueError if it is not above 0."""
    length = duration.total_seconds() if isinstance(duration, timedelta) else float(duration)
    if not length > 0:
        raise ValueError(f"a timeout must be more than 0 seconds, not {duration}")
    return length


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
    idle: float | timedelta | None = None,
    step: float | timedelta | None = None,
) -> Timeouts:
    """The timeouts of a worker; None means no limit. Raises a ValueError if one is out of range.

    If ``soft`` is given, it applies exactly and to each rank alone. Otherwise (``...``) ``idle`` and ``step`` apply, to
    all ranks together.
    """
    if safety is not None and not 1.0 < safety < float("inf"):
        raise ValueError(
            f"timeout_safety_factor={safety:g} must be more than 1: a step may take longer than those before it"
        )
    together = isinstance(soft, EllipsisType)
    first = idle if isinstance(soft, EllipsisType) else soft
    times = [0.0 if timeout is None else seconds(timeout) for timeout in (first, hard, grace, initial, outside)]
    interrupted, ended, *_ = times
    if interrupted and ended and ended <= interrupted:
        name = "idle_timeout" if together else "soft_timeout"
        raise ValueError(
            f"hard_timeout={ended:g} s must be more than {name}={interrupted:g} s: "
            "a rank is interrupted first, and killed only if that does not help"
        )
    found = Timeouts(*times)._replace(safety=safety or 0.0)
    if not together:
        return found
    # Without a soft timeout the hard one counts from the interrupt.
    after = max(0.0, ended - interrupted)
    return found._replace(soft=0.0, hard=after, idle=interrupted, stepless=0.0 if step is None else seconds(step))
