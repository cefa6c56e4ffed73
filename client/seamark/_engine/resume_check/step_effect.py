"""Digests what a step does to the weights and to their copies, such as a moving average, which no loss shows."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

import torch

from seamark._engine.resume_check.samples import MOST_WEIGHTS, OF_STATE, Sample, evenly_spaced
from seamark._state.tracked_state import TrackedState
from seamark._storage.traces import AFTER_STEP, BEFORE_STEP

COPIES = "the copies of the weights"


class StepEffect:
    """Takes a sample of the weights when it is made, before a step, and another one in `samples`, after that step.

    Attributes:
        events: as for `Sample`.
    """

    def __init__(self, state: TrackedState) -> None:
        self.events: list[Any] = []
        self._holders: dict[str, list[Any]] = {name: [model] for name, model in state.state.models()}
        self._holders[COPIES] = _holders_of_copies(state)
        self._before = self._take(BEFORE_STEP)

    def samples(self) -> dict[str, Sample]:
        """Returns the samples from before and after the step, by the names of their digests."""
        return self._before | self._take(AFTER_STEP)

    def _take(self, prefix: str) -> dict[str, Sample]:
        samples = {}
        for name, holders in self._holders.items():
            tensors = [tensor for holder in holders for tensor in _tensors_of(holder)]
            samples[prefix + name] = Sample(enumerate(evenly_spaced(tensors)), OF_STATE, self.events)
        return samples


def _holders_of_copies(state: TrackedState) -> list[Any]:
    """Returns the script's tensors that have the shape of a weight, and its lists and dicts of those.

    Other tensors may be metrics, whose edit does not change the experiment.
    """
    if state.variables is None:
        return []
    things = [thing for _, thing in state.variables.baseline.things((torch.Tensor, list, dict))]
    trained = {id(thing): thing for thing in things if _is_trained(thing)}
    weights = [*state.state.all_parameters(), *trained.values()]
    shapes = {weight.shape for weight in weights if not torch.nn.parameter.is_lazy(weight) and weight.dim()}

    def has_copies(holder: Any) -> bool:
        tensors = [member for member in _first_members(holder) if type(member) is torch.Tensor]
        return not shapes.isdisjoint([tensor.shape for tensor in tensors if not tensor.is_nested])

    return evenly_spaced([thing for thing in things if id(thing) in trained or has_copies(thing)])


def _is_trained(thing: Any) -> bool:
    return isinstance(thing, torch.Tensor) and thing.requires_grad and thing.is_leaf


def _tensors_of(holder: Any) -> list[torch.Tensor]:
    if isinstance(holder, torch.nn.Module):
        return list(holder.parameters())
    return [member for member in _first_members(holder) if isinstance(member, torch.Tensor)]


def _first_members(holder: Any) -> Iterable[Any]:
    if isinstance(holder, torch.Tensor):
        return [holder]
    # A subclass may run code of the script when it is read.
    members = dict.values(holder) if isinstance(holder, dict) else list.__iter__(holder)
    return itertools.islice(members, MOST_WEIGHTS)
