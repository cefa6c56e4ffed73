"""Lets a rank whose loop has ended find out that another one has begun a further step.

The ranks' next vote would show that. But the other rank may never get there, because it waits for this one in a
collective of the script. So a thread names the step in the store when that has stalled. Running steps cost nothing.
"""

from __future__ import annotations

import contextlib
import threading
import weakref

from seamark._torch.group import default_store
from seamark._worker.step_hooks import STEP_HOOKS

STALL_SECONDS = 2.0


class Stalls:
    """Reports and finds the stalled ranks of one training. ``attempt`` is the same on all ranks."""

    def __init__(self, attempt: str) -> None:
        self.attempt, self._key = attempt, f"seamark/stalled/{attempt}"
        weakref.finalize(self, (ended := threading.Event()).set)
        threading.Thread(target=_watch, args=(weakref.proxy(self), ended), name="seamark-stalls", daemon=True).start()

    def has_rank_in(self, step: int) -> bool:
        """Whether a rank has stalled in this step or a later one."""
        store = default_store()
        return bool(store.check([self._key])) and int(store.get(self._key)) >= step

    def report(self, step: int) -> None:
        """Tells the other ranks, unless a failure or the script has ended the process group."""
        with contextlib.suppress(RuntimeError, ValueError):
            default_store().set(self._key, str(step))


def _watch(stalls: Stalls, ended: threading.Event) -> None:
    step: tuple[str, int] | None = None
    with contextlib.suppress(ReferenceError):
        while not ended.wait(STALL_SECONDS):
            if step == (step := STEP_HOOKS.without_vote) and step is not None and step[0] == stalls.attempt:
                stalls.report(step[1])
