"""Announces and reports the reloading of an epoch's earlier batches, and what a resume without it loses."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from seamark._base.environment import INCARNATION
from seamark._base.job_settings import MAX_REPLAY
from seamark._state.known_losses import note_lost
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


def is_too_long(seconds: float) -> bool:
    """Whether the user prefers fresh batches to a replay that takes this long."""
    limit = MAX_REPLAY.read()
    return limit is not None and seconds > limit


def announce(name: str, seconds: float, *, can_start_over: bool) -> None:
    """Tells the user once that a loader needs a long time to return to its position after a failure."""
    if seconds <= LONG_REPLAY or (can_start_over and MAX_REPLAY.read() is not None):
        return
    minutes = f"{LONG_REPLAY / 60:g}"
    fresh = f"If fresh batches will do, as for an endless random stream, set {MAX_REPLAY.name}={minutes}m. "
    tell_user(
        f"after a failure, {name} has to load all of its batches so far again, which takes over "
        f"{minutes} minutes by now. {fresh if can_start_over else ''}A map-style dataset resumes exactly "
        "and at once, and so does torchdata's StatefulDataLoader around an IterableDataset with a state_dict()"
    )


def name_fresh_start(name: str, *, is_same: bool) -> None:
    """Tells the user that a loader has left out its replay. ``is_same`` is whether its last batch came again."""
    event = f"{name} continues without loading its earlier batches again, because of {MAX_REPLAY.name}"
    if is_same:
        tell_user(f"{event}. It has repeated its last batch, but anything that it counts itself starts over")
        return
    note_lost(f"the position of {name}")
    tell_user(f"{event}: the result differs from that of an undisturbed run, and a fixed order of samples starts over")
