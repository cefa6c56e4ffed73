"""What the process-wide hooks know about the running training loop, and how they wake its lifecycle."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from time import perf_counter
from typing import Protocol


class Sleeper(Protocol):
    """A lifecycle, which only counts steps until the step ``wake_at``."""

    wake_at: int


@dataclass(slots=True)
class Steps:
    """The training steps of this process, as the hooks in loaders, files and signal handlers see them.

    Attributes:
        ended: the number of steps that have ended in this process, in any loop.
        is_observed: whether a snapshot may come so soon that it needs the digests of this step's batches.
        is_traced: whether this step or the next may be recorded in the trace, with a digest of its batch.
        has_saved: whether the script has saved a checkpoint of its own in this step.
        has_used_later_state: whether code that a resume runs again has used weights or an optimizer's state other than
            those of the first time.
        hook_seconds: the time spent in Seamark's hooks so far.
    """

    ended: int = 0
    is_observed: bool = True
    is_traced: bool = True
    has_saved: bool = False
    has_used_later_state: bool = False
    hook_seconds: float = 0.0
    sleepers: weakref.WeakSet[Sleeper] = field(default_factory=weakref.WeakSet)

    def wake(self) -> None:
        """Makes every lifecycle run its duties before its next step. A signal handler may call it."""
        for sleeper in list(self.sleepers):
            sleeper.wake_at = 0

    def note_save(self) -> None:
        """Records that the script is saving a checkpoint, after which a snapshot is worthwhile."""
        self.has_saved = True
        self.wake()


STEPS = Steps()


def timed[**P, T](hook: Callable[P, T]) -> Callable[P, T]:
    """Adds a function's time to ``STEPS.hook_seconds``. If it calls another timed function, that counts once.

    Code that runs in every step reads the clock itself, which saves this decorator's call.
    """

    @functools.wraps(hook)
    def timed_hook(*arguments: P.args, **named: P.kwargs) -> T:
        offset = STEPS.hook_seconds - perf_counter()
        result = hook(*arguments, **named)
        STEPS.hook_seconds = offset + perf_counter()
        return result

    return timed_hook
