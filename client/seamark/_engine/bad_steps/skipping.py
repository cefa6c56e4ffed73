"""Skips the update of a step as a GradScaler does: the data, the schedules and the random numbers go on."""

from __future__ import annotations

from typing import Any

from seamark._state.state_dicts import parameters_of
from seamark._state.training_state import TrainingState
from seamark._torch.hooks import before_each_update
from seamark._torch.tensors import local

_hooks: list[Any] = []
"""They belong to the process, because an optimizer may outlive the attempt that a fault ends in such a step."""


def begin(state: TrainingState) -> None:
    """Until `end`, optimizers find no gradients, and the buffers get their present values back at each update."""
    models = [model for _, model in state.models()]
    before = [{name: local(buffer).to("cpu", copy=True) for name, buffer in model.named_buffers()} for model in models]

    def undo(optimizer: Any) -> None:
        for parameter in parameters_of(optimizer):
            parameter.grad = None
        # The statistics of BatchNorm have seen the bad batch too.
        for model, saved in zip(models, before, strict=True):
            for name, buffer in model.named_buffers():
                if name in saved and saved[name].shape == local(buffer).shape and 0 not in local(buffer).stride():
                    local(buffer).copy_(saved[name])

    _hooks.extend(before_each_update(optimizer, undo) for _, optimizer in state.optimizers())


def end() -> None:
    """Optimizers work as usual again."""
    while _hooks:
        _hooks.pop().remove()
