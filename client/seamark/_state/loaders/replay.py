"""Loading the earlier batches of an epoch again takes time. The agent and the user have to see that it goes on."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from seamark._base.environment import INCARNATION
from seamark._torch.group import own_rank
from seamark._worker.canaries import worker_page
from seamark._worker.notices import print_line, tell_user

LONG_REPLAY = 30.0
"""Seconds of loading from which on the user is told, before any fault, what one would cost."""
SIGN_EVERY, LINE_EVERY = 0.5, 10.0


class ReplayProgress:
    """Reports progress while a DataLoader is fast-forwarded by ``until`` batches.

    ``name`` is a callable because the loader's name is known only during a pass.
    """

    def __init__(self, name: Callable[[], str], until: int) -> None:
        self._name, self._until = name, until
        self._signed = self._printed = time.monotonic()

    def after(self, taken: int) -> None:
        """Call it for each batch."""
        if (now := time.monotonic()) - self._signed < SIGN_EVERY:
            return
        self._signed = now
        worker_page(os.environ.get(INCARNATION, "")).count_batch()
        if now - self._printed >= LINE_EVERY and own_rank() == 0:
            self._printed = now
            print_line(f"going back to the position in {self._name()}: {taken} of {self._until} batches")


def name_long_replay(name: str) -> None:
    """Tells the user that a loader can only come back to its position by loading all batches before it."""
    tell_user(
        f"after a fault, the batches that {name} has given in its epoch are loaded again, which takes more than "
        f"{LONG_REPLAY:g} s by now. To go on at once, use a data set with indices, or a loader with a state_dict(), "
        "such as torchdata's StatefulDataLoader around a stream that has one"
    )
