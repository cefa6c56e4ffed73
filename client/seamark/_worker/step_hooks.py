"""State shared by all per-step hooks: whether they observe the script or only count, and the time they take."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from time import perf_counter
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(slots=True)
class StepHooks:
    """The process-wide state of Seamark's per-step hooks.

    Attributes:
        step: the number of the step in progress.
        without_vote: the attempt and the last step that has begun, unless a vote or the loop's end has followed.
        observe: whether a snapshot may come so soon that it needs the digests of this step's batches.
        has_saved: whether the script has saved a checkpoint of its own in this step.
        seconds: the time in all hooks so far.
    """

    step: int = 0
    without_vote: tuple[str, int] | None = None
    observe: bool = True
    has_saved: bool = False
    seconds: float = 0.0


STEP_HOOKS = StepHooks()


def timed(hook: Callable[P, T]) -> Callable[P, T]:
    """Adds a function's time to ``STEP_HOOKS.seconds``. If it calls another timed function, that counts once."""

    @functools.wraps(hook)
    def timed_hook(*arguments: P.args, **named: P.kwargs) -> T:
        offset = STEP_HOOKS.seconds - perf_counter()
        result = hook(*arguments, **named)
        STEP_HOOKS.seconds = offset + perf_counter()
        return result

    return timed_hook
