"""Warns of a loop that trains without calling an optimizer's hooks, as one that replays a CUDA graph does."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._worker.notices import tell_user
from seamark.integrations.own_loops.rewriting import Site

TURNS = frozenset({8, 16, 32, 64})
"""A loop without updates is examined in these turns. One that only loads weights changes each of them once."""


def tell_of_capture() -> None:
    """Call it when an optimizer steps while a CUDA graph is captured."""
    tell_user(
        "a CUDA graph has captured optimizer.step(). Its replays get no snapshots, so a failure repeats all of them. "
        "To protect them, call optimizer.step() outside of the graph"
    )


def examine(site: Site, optimizers: Collection[Any], digests: set[int]) -> None:
    """Adds a digest of the weights to those of the loop's earlier turns, and warns if all of them differ."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups[:1])
    digests.add(sum(digest_of_batch(next((p for p in group["params"] if p.requires_grad), 0)) for group in groups))
    if len(digests) == len(TURNS):
        tell_user(
            f"the loop at {site} changes the weights without a call of optimizer.step(), for example by replaying a "
            "CUDA graph. It gets no snapshots, so a failure repeats all of it"
        )
