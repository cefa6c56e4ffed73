"""Saves what the sampler and the dataset of a loader keep between its passes, as those of an evaluation do."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from seamark._state.loaders.counters import LoaderContents, put_back_counters
from seamark._state.loaders.orders import orders_among, put_back_orders


def states_of(loaders: Mapping[str, object]) -> dict[str, Any]:
    """Returns the counters, RNG states and orders of each loader, by its name."""
    found = {name: LoaderContents(loader) for name, loader in loaders.items()}
    return {name: (contents.counters(), orders_among(contents.parts)) for name, contents in found.items()}


def put_back_states(loaders: Mapping[str, object], saved: Mapping[str, Any]) -> None:
    """Restores the result of `states_of` into those of ``loaders`` that it has."""
    for name in loaders.keys() & saved.keys():
        counters, orders = saved[name]
        put_back_counters(loaders[name], counters)
        put_back_orders(loaders[name], orders)
