"""`SigtermProbe`, which lets a rank run on after SIGTERM until it has recorded the next step.

A resume after SIGTERM repeats no finished step, so there would be nothing to compare otherwise.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time

from seamark._torch.group import barrier
from seamark._worker.activity.steps import STEPS
from seamark._worker.stops.preemption import EXIT_CODE

USUAL_STEPS, SHORTEST = 2, 1.0
"""A probe may take as long as this many usual steps, and at least this many seconds."""


def seconds_for_probe(step_seconds: float) -> float:
    """Returns the time limit for a probe, given the duration of a usual step."""
    return max(USUAL_STEPS * step_seconds, SHORTEST)


class SigtermProbe:
    """Ends this process, whose state is saved, if it has not recorded the step within ``seconds``.

    Args:
        on_all_ranks: whether all ranks probe. They then wait for each other, so that none sees a broken connection.

    Attributes:
        may_run_backward: whether all ranks take part in the collectives of a backward pass.
    """

    def __init__(self, seconds: float, *, on_all_ranks: bool) -> None:
        self._deadline, self._waits = time.monotonic() + seconds, on_all_ranks
        self.may_run_backward = on_all_ranks
        self._is_over = threading.Event()
        threading.Thread(target=self._watch, name="seamark-probe", daemon=True).start()

    def extend(self, seconds: float) -> None:
        """Grants more time."""
        self._deadline += seconds

    def wait_for_ranks(self) -> None:
        """Waits until the other ranks have recorded the step or have exited, at most once."""
        if self._waits:
            self._waits = False
            with contextlib.suppress(RuntimeError):
                barrier()

    def cancel(self) -> None:
        """Lifts the time limit, because the process is about to exit by itself."""
        self._is_over.set()

    def _watch(self) -> None:
        while not self._is_over.wait(max(self._deadline - time.monotonic(), 0.05)):
            # A checkpoint that the script has begun in this step must not be cut off.
            if time.monotonic() >= self._deadline and not STEPS.has_saved:
                for stream in (sys.stdout, sys.stderr):
                    with contextlib.suppress(OSError, ValueError, AttributeError):
                        stream.flush()
                # The main thread may be blocked in a collective, where no exception would reach it.
                os._exit(EXIT_CODE)
