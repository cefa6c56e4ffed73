"""Saves and restores gradients that carry over to the next step, as with gradient accumulation."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from seamark._state.in_place import can_take
from seamark._state.state_dicts import from_builtin, parameters_of, to_builtin
from seamark._state.subclasses import is_packed_wrapper, with_wrappers
from seamark._state.training_state import TrainingState
from seamark._torch.tensors import from_sparse_parts, has_memory, is_wrapper, local, map_tensors, sparse_parts

OBSERVED_STEPS = 16
"""The number of initial steps in which a process observes gradient reuse. Later, it does so only around snapshots."""


class Gradients:
    """Finds out which gradients belong to the state.

    Most loops call ``zero_grad()`` at the start of a step, and so leave gradients that are never used again. These are
    left out once the script was seen to delete them after an update. All others are kept.

    Args:
        state: has the parameters and the optimizers.
        wrappers: optimizers such as ZeRO's, whose inner optimizer is in the state. Their step uses the gradients of all
            ranks' parameters, so all ranks leave out the same gradients, and can keep sharing the rest.
    """

    def __init__(self, state: TrainingState, wrappers: Sequence[Any]) -> None:
        self._state, self._optimizers = state, list(state.optimizers())
        self._wrappers = wrappers
        self._names = {id(parameter): name for name, parameter in state.named_parameters().items()}
        self._parameters = [(self._names[id(parameter)], parameter) for parameter in state.all_parameters()]
        self._flat = state.flat.ids()
        self._used: dict[str, weakref.ref[Any]] = {}
        """By parameter, the `_identity` of the gradient that an update of the last step has used."""
        self._deleted: set[str] = set()
        self._reused: set[str] = set()
        self._stepped: list[Any] = []
        """The optimizers of the last step whose gradients are not in `_used` yet."""
        self._count, self._keeps_all = 0, False
        self.updates_in_each_step = False
        """Set this if every step ends with an optimizer update, possibly by an optimizer created inside the loop."""
        self.has_updated = True
        """Whether an optimizer stepped during the last training step. Also true if there is no optimizer."""

    def after_step(self, stepped: list[Any]) -> None:
        """Records which optimizers stepped, and which of the previous step's gradients were deleted or reused."""
        self.has_updated = bool(stepped) or self.updates_in_each_step or not self._optimizers
        for name, parameter in self._parameters if self._used else ():
            if name in self._used:
                is_same = parameter.grad is not None and self._identity(parameter) is self._used[name]()
                (self._reused if is_same else self._deleted).add(name)
        self._used, self._stepped, self._count = {}, stepped, self._count + 1
        if self._count <= OBSERVED_STEPS:
            self._note_used()

    def _note_used(self) -> None:
        stepped, self._stepped = self._stepped, []
        stepped += [wrapper for wrapper in self._wrappers if wrapper.optim in stepped]
        updated = (parameter for optimizer in stepped for parameter in parameters_of(optimizer))
        self._used |= {
            self._names[id(parameter)]: weakref.ref(self._identity(parameter))
            for parameter in updated
            if parameter.grad is not None and id(parameter) in self._names
        }

    def _identity(self, parameter: Any) -> object:
        """Returns an object that stays the same while a parameter's gradient is accumulated."""
        # FSDP1 makes a new tensor of the same memory in each backward pass.
        return parameter.grad.untyped_storage() if id(parameter) in self._flat else parameter.grad

    def keep_all(self) -> None:
        """Saves all gradients from now on.

        Call it if some iterations have no optimizer update, because such a loop may sometimes skip ``zero_grad()``.
        """
        self._keeps_all = True

    @property
    def are_hidden(self) -> bool:
        """Whether FSDP or Megatron may be holding accumulated gradients outside of ``parameter.grad``."""
        state = self._state
        return (state.is_sharded and not self.has_updated) or state.flat.are_whole or state.megatron.hide_gradients

    def packed(self) -> dict[str, Any]:
        """Returns the gradients that a later step may use, for ``Metadata.gradients``."""
        self._note_used()
        return {
            name: sparse_parts(parameter.grad) if parameter.grad.is_sparse else to_builtin(local(parameter.grad))
            for name, parameter in self._parameters
            if parameter.grad is not None and not self._is_unused(name, parameter.grad)
        }

    def load(self, packed: Mapping[str, Any]) -> None:
        """Restores the saved gradients, in place where possible, and sets all other gradients to None."""
        for name, parameter in self._parameters:
            if name not in packed:
                parameter.grad = None
                continue
            if is_packed_wrapper(packed[name]) or (
                is_wrapper(parameter) and not can_take(parameter.grad, packed[name])
            ):
                # ``empty_like`` would return a wrapper, although its gradient may be a plain tensor.
                parameter.grad = from_builtin(_copied_to(parameter.device, packed[name]), parameter)
                continue
            if not isinstance(packed[name], torch.Tensor):
                parameter.grad = from_sparse_parts(packed[name], parameter)
                continue
            if not can_take(parameter.grad, packed[name]):
                parameter.grad = torch.empty_like(parameter)
            local(parameter.grad).copy_(packed[name])

    def _is_unused(self, name: str, gradient: torch.Tensor) -> bool:
        if not gradient.is_sparse and not has_memory(gradient):
            return True
        return not self._keeps_all and name in self._used and name not in self._reused and name in self._deleted


def _copied_to(device: torch.device, packed: Any) -> Any:
    return with_wrappers(map_tensors(lambda _, tensor: tensor.to(device, copy=True), packed))
