"""What is found out only once about the weights and the optimizers' tensors, of which a model has thousands.

A plan holds no tensor and no address. Each snapshot collects the tensors anew, and the plan serves as long as they have
the same names, shapes, types and devices. So it can't go stale, and keeps no memory that the script wants to free.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from seamark._state.encoding import Prepacked
from seamark._state.finite import has_floats
from seamark._state.schema import PackedState, entries
from seamark._state.state_dicts import has_torch_format, parameters_of, to_builtin
from seamark._state.training_state import TrainingState
from seamark._torch.tensors import local, locals_of, on_gpu

Trained = tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]


def trained_tensors(state: TrainingState) -> Trained:
    """By name, this rank's part of the weights that are trained, and of what the optimizers keep for them.

    All else may have NaN or inf for a reason, and may differ by rank: masks, observers, metrics, the best loss.
    """
    tensors = _walk(state).tensors
    weights, kept = ({name: local(tensors[index]) for name, index in kind.items()} for kind in _trained_indexes(state))
    return weights, kept


class Capture(NamedTuple):
    """The present tensors of a plan.

    Attributes:
        entries: of a packed state, with `Prepacked` parts.
        trained: as `trained_tensors`.
        stable: the entries that only the step of an optimizer changes, unless the script does.
    """

    entries: PackedState
    trained: Trained
    stable: frozenset[str]


class _Walk(NamedTuple):
    """All parameters, and then the tensors in the entries of the optimizers. ``spans`` says which belong to whom."""

    tensors: list[torch.Tensor]
    spans: dict[str, slice]
    entries: dict[str, list[dict[str, Any]]]
    order: list[object]


class SnapshotPlan:
    """That of one `TrainingState`.

    Attributes:
        times_made: how often it had to be made.
    """

    def __init__(self) -> None:
        self._signature: list[object] = []
        self.times_made = 0

    def capture(self, state: TrainingState) -> Capture:
        """Raises a TypeError if a tensor can't be saved."""
        # These come first, because their hooks may change the optimizers.
        saved = {name: optimizer.state_dict() for name, optimizer in state.optimizers()}
        walk = _walk(state)
        tensors = locals_of(walk.tensors)
        tables = {name: found["state"] for name, found in saved.items() if _is_table(found, walk, name)}
        signature = [
            *walk.order,
            {name: list(table) for name, table in tables.items()},
            *(list(map(attrgetter(field), tensors)) for field in ("ndim", "dtype", "is_cuda", "layout")),
            # Thousands of tuples in each step would start Python's collector, which takes 0.2 s beside torch.
            list(itertools.chain.from_iterable(map(attrgetter("shape"), tensors))),
        ]
        if signature != self._signature:
            self._make(state, tables)
            self._signature = signature

        packed: PackedState = dict(self._constants)
        packed |= {name: Prepacked(skeleton, tensors[walk.spans[name]]) for name, skeleton in self._skeletons.items()}
        for name, found in saved.items():
            packed[name] = to_builtin({**found, "state": packed[name]} if name in tables else found)
        weights, kept = ({name: tensors[index] for name, index in kind.items()} for kind in self._trained)
        return Capture(packed, (weights, kept), self._stable)

    def _make(self, state: TrainingState, tables: dict[str, Any]) -> None:
        self.times_made += 1
        tables = to_builtin(tables)
        self._skeletons = {name: Prepacked.of(table).skeleton for name, table in (state.memory() | tables).items()}
        self._constants = {name: Prepacked.of(value) for name, value in state.described().items()} | entries(
            on_a_GPU={name: on_gpu({"state": table}) for name, table in tables.items()}
        )
        self._trained = _trained_indexes(state)
        # A model without an optimizer, such as an average of the weights, may change at any time.
        optimized = {id(parameter) for _, optimizer in state.optimizers() for parameter in parameters_of(optimizer)}
        models = (name for name, found in state.parameters.items() if not optimized.isdisjoint(map(id, found.values())))
        self._stable = frozenset((*models, *dict(state.optimizers())))


def _walk(state: TrainingState) -> _Walk:
    walk = _Walk([], {}, {}, [])

    def add(name: str, tensors: Sequence[torch.Tensor]) -> None:
        walk.spans[name] = slice(len(walk.tensors), len(walk.tensors) + len(tensors))
        walk.tensors.extend(tensors)

    for name, parameters in state.parameters.items():
        add(name, list(parameters.values()))
    walk.order.append([parameter.requires_grad for parameter in walk.tensors])
    for name, optimizer in state.optimizers():
        kept = optimizer.state
        walk.entries[name] = found = [entry for entry in kept.values() if isinstance(entry, dict)]
        values = list(itertools.chain.from_iterable(map(dict.values, found)))
        are_tensors = [isinstance(value, torch.Tensor) for value in values]
        add(name, list(itertools.compress(values, are_tensors)))
        keys = list(map(len, found)), list(itertools.chain.from_iterable(found))
        walk.order.append((list(map(id, parameters_of(optimizer))), list(map(id, kept)), keys, are_tensors))
    return walk


def _is_table(saved: Any, walk: _Walk, name: str) -> bool:
    """Whether an optimizer's ``state_dict`` has the entries themselves, as in torch, and only tensors in them."""
    found, span = walk.entries[name], walk.spans[name]
    return (
        has_torch_format(saved)
        and isinstance(saved["state"], dict)
        and list(map(id, saved["state"].values())) == list(map(id, found))
        and sum(map(len, found)) == span.stop - span.start
    )


def _trained_indexes(state: TrainingState) -> tuple[dict[str, int], dict[str, int]]:
    """By name, the places of the `trained_tensors` in a `_Walk`."""
    parameters = [(f"{name}.{key}", found[key]) for name, found in state.parameters.items() for key in found]
    names = {id(parameter): name for name, parameter in parameters}
    kept = (
        (f"{owner}'s {str(key).strip()} of {names.get(id(weight)) or f'part {number}'}", value)
        for owner, optimizer in state.optimizers()
        for number, (weight, entry) in enumerate(optimizer.state.items())
        if isinstance(entry, dict)
        for key, value in entry.items()
        if isinstance(value, torch.Tensor)
    )
    return (
        {name: index for index, (name, weight) in enumerate(parameters) if weight.requires_grad},
        {name: index for index, (name, value) in enumerate(kept, len(parameters)) if has_floats(value) and value.dim()},
    )
