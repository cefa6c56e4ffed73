"""Lets a rank whose loop has ended detect that another rank has started an extra step.

The next vote would reveal the mismatch, but the other rank may never reach it, because it is blocked in one of the
script's collectives. A background thread therefore writes the step number to the store when a step stalls. Steps that
make progress have no overhead.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable

from seamark._torch.group import default_store

STALL_SECONDS = 2.0


class Stalls:
    """Reports and detects stalled ranks in one run.

    Args:
        attempt: a label that is the same on all ranks.
        running_step: returns the step in progress, or None between two steps.

    Attributes:
        has_voted: whether the latest step began with a vote, or the loop has ended. A stall is then not reported.
    """

    def __init__(self, attempt: str, running_step: Callable[[], int | None]) -> None:
        self._key, self.running_step, self.has_voted = f"seamark/stalled/{attempt}", running_step, True
        weakref.finalize(self, (ended := threading.Event()).set)
        threading.Thread(target=_watch, args=(weakref.proxy(self), ended), name="seamark-stalls", daemon=True).start()

    def has_rank_in(self, step: int) -> bool:
        """Whether a rank has stalled in this step or a later one."""
        store = default_store()
        return bool(store.check([self._key])) and int(store.get(self._key)) >= step

    def report(self, step: int) -> None:
        """Publishes that this rank has stalled in ``step``, unless the process group has been destroyed."""
        with contextlib.suppress(RuntimeError, ValueError):
            default_store().set(self._key, str(step))


def _watch(stalls: Stalls, ended: threading.Event) -> None:
    step: int | None = None
    with contextlib.suppress(ReferenceError):
        while not ended.wait(STALL_SECONDS):
            if step == (step := stalls.running_step()) and step is not None and not stalls.has_voted:
                stalls.report(step)
