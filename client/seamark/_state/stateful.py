"""Gives a ``state_dict`` to what has none: dicts, lists, random number generators, and the metrics of torchmetrics."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch


class Value(NamedTuple):
    """A ``state_dict`` adapter for an object that may change anywhere in a step, and differently on each rank."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], object]


def as_value(thing: Any) -> Value | None:
    """Returns a ``state_dict`` adapter for a dict, list or RNG, and None for anything else."""
    if hasattr(thing, "state_dict"):
        return None
    if isinstance(thing, dict | list):
        return Value(lambda: thing, lambda state: _fill(thing, state, set()))
    if isinstance(thing, torch.Generator):
        return Value(thing.get_state, thing.set_state)
    if isinstance(thing, random.Random):
        return Value(thing.getstate, thing.setstate)
    if isinstance(thing, np.random.Generator) and isinstance(thing.bit_generator, np.random.PCG64):
        bits = thing.bit_generator
        return Value(lambda: bits.state, lambda state: setattr(bits, "state", state))
    if isinstance(thing, np.random.RandomState):
        return Value(lambda: builtin_state_of(thing), thing.set_state)
    return None


def builtin_state_of(generator: np.random.RandomState) -> tuple[Any, ...]:
    """Returns the RNG state of a NumPy generator, with its key array converted to a list."""
    kind, keys, *rest = generator.get_state()
    return kind, np.array(keys).tolist(), *rest


def as_metric(module: Any) -> Value | None:
    """Returns an adapter for a torchmetrics metric's accumulators, which its ``state_dict`` omits.

    Returns None for other modules.
    """
    base: Any = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    if not issubclass(type(module), base):
        return None

    def load(state: dict[str, Any]) -> None:
        # The method of a wrapper or of a sum of metrics would also reset the inner ones, which may be loaded already.
        base.reset(module)
        for name, value in state.items():
            setattr(module, name, value)

    return Value(lambda: {**module.metric_state, "_update_count": module.update_count}, load)


def _fill(container: Any, state: Any, filled: set[int]) -> None:
    """Loads ``state`` into a dict or list in place.

    Containers nested in a dict are also updated in place, because the script may hold references to them.
    """
    filled.add(id(container))
    if isinstance(container, list):
        container[:] = state
        return
    before, state = dict(container), dict(state)
    container.clear()
    for key, value in state.items():
        inner = before.get(key)
        is_alike = any(isinstance(inner, kind) and isinstance(value, kind) for kind in (dict, list))
        if is_alike and id(inner) not in filled:
            _fill(inner, value, filled)
            container[key] = inner
        else:
            container[key] = value
