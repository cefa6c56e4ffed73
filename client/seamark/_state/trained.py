"""The tensors that an optimizer changes."""

from __future__ import annotations

import torch

from seamark._state.finite import has_floats
from seamark._state.state_dicts import parameters_of
from seamark._state.subclasses import with_parts
from seamark._state.training_state import TrainingState
from seamark._torch.tensors import is_readable

Trained = tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]


def trained_tensors(state: TrainingState) -> Trained:
    """Returns this rank's shards of the trainable weights and of their optimizer state, each keyed by name.

    Other tensors may legitimately contain NaN or inf, and may differ by rank: masks, observers, metrics, the best loss.
    """
    parameters = state.named_parameters()
    names = {id(parameter): name for name, parameter in parameters.items()}
    kept = {
        f"{owner}'s {str(key).strip()} of {names.get(id(weight)) or f'part {number}'}": value
        for owner, optimizer in state.optimizers()
        for number, (weight, entry) in enumerate(optimizer.state.items())
        if isinstance(entry, dict)
        for key, value in entry.items()
        if isinstance(value, torch.Tensor) and value.dim()
    }
    weights = with_parts({name: weight for name, weight in parameters.items() if weight.requires_grad})
    return (
        {name: part for name, part in weights.items() if is_readable(part)},
        {name: part for name, part in with_parts(kept).items() if has_floats(part)},
    )


def stable_entries(state: TrainingState) -> frozenset[str]:
    """Returns the keys of a packed state that normally change only in ``optimizer.step()``."""
    # A model without an optimizer, such as an average of the weights, may change at any time.
    optimized = {id(parameter) for _, optimizer in state.optimizers() for parameter in parameters_of(optimizer)}
    models = (name for name, found in state.parameters.items() if not optimized.isdisjoint(map(id, found.values())))
    return frozenset((*models, *dict(state.optimizers())))
