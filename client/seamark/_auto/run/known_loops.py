"""Shares the saved training loops through a process group's store, because a new host may know of none."""

from __future__ import annotations

from typing import Any

import msgspec

from seamark._auto.record.events import (
    TrainingStarted,
)

KEY = "seamark/run"


def publish(store: Any, saved: list[TrainingStarted], ranks: int) -> None:
    """Publishes the ``saved`` loops of this rank. Each of the ``ranks`` has to call it."""
    if saved:
        store.set(KEY, msgspec.json.encode([(each.number, each.loop) for each in saved]))
    if store.add(f"{KEY}/ranks", 1) == ranks:
        store.set(f"{KEY}/complete", "")


def agreed(store: Any, saved: list[TrainingStarted]) -> list[TrainingStarted]:
    """Waits for all ranks to `publish`. Returns ``saved``, cut or extended to the loops in which all of them resume."""
    store.wait([f"{KEY}/complete"])
    if not store.check([KEY]):
        return saved
    known = msgspec.json.decode(store.get(KEY), type=list[tuple[int, tuple[str, int]]])
    return saved[: len(known)] + [TrainingStarted(*each, "") for each in known[len(saved) :]]
