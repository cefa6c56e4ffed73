"""Announces and reports the reloading of an epoch's earlier batches."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from seamark._base.environment import INCARNATION
from seamark._torch.group import own_rank
from seamark._worker.activity.canaries import worker_page
from seamark._worker.connection.notices import print_line, tell_user

LONG_REPLAY = 300.0
"""The estimated replay time, in seconds, above which the user is warned in advance about the cost of a failure."""
SIGN_EVERY, LINE_EVERY = 0.5, 10.0


class ReplayProgress:
    """Reports progress while a DataLoader is fast-forwarded by ``until`` batches.

    ``name`` is a callable because the loader's name is known only during a pass.
    """

    def __init__(self, name: Callable[[], str], until: int) -> None:
        self._name, self._until = name, until
        self._signed = self._printed = time.monotonic()

    def after(self, taken: int) -> None:
        """Reports that ``taken`` batches have been replayed. Call it for each batch; reports are rate-limited."""
        if (now := time.monotonic()) - self._signed < SIGN_EVERY:
            return
        self._signed = now
        worker_page(os.environ.get(INCARNATION, "")).count_batch()
        if now - self._printed >= LINE_EVERY and own_rank() == 0:
            self._printed = now
            print_line(f"fast-forwarding to the saved position in {self._name()}: {taken} of {self._until} batches")


def announce(name: str, seconds: float) -> None:
    """Tells the user once that a loader needs a long time to return to its position after a failure."""
    if seconds > LONG_REPLAY:
        tell_user(
            f"after a failure, {name} has to load all of its batches so far again, which takes over "
            f"{LONG_REPLAY / 60:g} minutes by now. A map-style dataset resumes at once, and so does torchdata's "
            "StatefulDataLoader around an IterableDataset with a state_dict()"
        )
