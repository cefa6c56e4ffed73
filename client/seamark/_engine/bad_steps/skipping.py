"""Skips an optimizer update as a GradScaler does: data loaders, LR schedulers and RNG state still advance."""

from __future__ import annotations

from typing import Any

from seamark._state.state_dicts import copied, parameters_of
from seamark._state.subclasses import with_parts
from seamark._state.training_state import TrainingState
from seamark._torch.hooks import before_each_update

_hooks: list[Any] = []
"""The active hooks. They are global, because an optimizer may outlive an attempt that fails in a skipped step."""


def begin(state: TrainingState) -> None:
    """Skips optimizer updates until `end`: each update first drops the gradients and resets the model's buffers."""
    models = [model for _, model in state.models()]
    before = [copied(with_parts(dict(model.named_buffers()))) for model in models]

    def undo(optimizer: Any) -> None:
        for parameter in parameters_of(optimizer):
            parameter.grad = None
        # The statistics of BatchNorm have seen the bad batch too.
        for model, saved in zip(models, before, strict=True):
            for name, buffer in with_parts(dict(model.named_buffers())).items():
                if name in saved and saved[name].shape == buffer.shape and 0 not in buffer.stride():
                    buffer.copy_(saved[name])

    _hooks.extend(before_each_update(optimizer, undo) for _, optimizer in state.optimizers())


def end() -> None:
    """Removes the hooks installed by `begin`, so that optimizers update normally again."""
    while _hooks:
        _hooks.pop().remove()
