"""Finds out, without a collective, whether all ranks train in a loop."""

from __future__ import annotations

import contextlib
from datetime import timedelta

from seamark._torch.group import default_store, world_size

SIGN_IN_TIMEOUT = timedelta(seconds=30)
"""How long a rank waits for the other ranks' first update. After this timeout, it trains without them."""


class Meeting:
    """A rendezvous that determines whether all ranks train in the same loop.

    Each rank signs in at its first update by creating this object, and calls `attend` at the start of its second step.
    In between, rank 0 may evaluate or save for a long time. So ranks wait for a signed-in rank as long as they would in
    a collective.
    """

    def __init__(self, loop: str) -> None:
        self._key, self._store = f"seamark/loop/{loop}", default_store() if world_size() > 1 else None
        self._count("signed in")

    def attend(self) -> bool:
        """Waits for the other ranks. Returns whether all have come, and gives each rank the same answer."""
        if self._store is None:
            return True
        self._count("attends")
        with contextlib.suppress(RuntimeError):
            self._store.wait([f"{self._key}/signed in"], SIGN_IN_TIMEOUT)
            self._store.wait([f"{self._key}/attends"])
        return bool(self._store.compare_set(f"{self._key}/attends", "", "some") == b"all")

    def cancel(self) -> None:
        """Tells the other ranks that this one has left the loop before its second step."""
        if self._store is not None:
            with contextlib.suppress(RuntimeError):
                self._store.compare_set(f"{self._key}/attends", "", "some")

    def _count(self, event: str) -> None:
        if self._store is not None and self._store.add(f"{self._key}/{event}/ranks", 1) == world_size():
            self._store.compare_set(f"{self._key}/{event}", "", "all")
