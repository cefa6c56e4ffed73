"""Reports progress to the agent and the user while the earlier batches of an epoch are reloaded."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from seamark._base.environment import INCARNATION
from seamark._torch.group import own_rank
from seamark._worker.activity.canaries import worker_page
from seamark._worker.connection.notices import print_line, tell_user

LONG_REPLAY = 30.0
"""The estimated replay time, in seconds, above which the user is warned in advance about the cost of a fault."""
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


def name_long_replay(name: str) -> None:
    """Tells the user that a loader can only come back to its position by loading all batches before it."""
    tell_user(
        f"after a fault, the batches that {name} has given in its epoch are loaded again, which takes more than "
        f"{LONG_REPLAY:g} s by now. To resume immediately, use a map-style dataset, or a loader with a state_dict(), "
        "such as torchdata's StatefulDataLoader around an IterableDataset that has one"
    )
