"""Saves and restores the gradient buckets and communication hook state of DistributedDataParallel.

After its first step, DDP sorts the gradients into buckets by the order in which they became ready. The buckets decide
in which order the ranks' values are added, and so the last bits of each sum. Communication hooks such as PowerSGD also
keep a state for each bucket. A new process would otherwise run its first step with different buckets.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch.distributed as dist

from seamark._state.stateful import Value, as_value
from seamark._state.training_state import TrainingState
from seamark._torch.ddp import gradient_buckets, hook_states, rebuild_buckets, reduce_zeros, wrappers_of
from seamark._worker.connection.notices import tell_user


class DdpState:
    """The internal state of all DistributedDataParallel wrappers around a run's models."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._numbers = {id(parameter): number for number, parameter in enumerate(state.all_parameters())}
        self._buckets: weakref.WeakKeyDictionary[Any, list[list[int]]] = weakref.WeakKeyDictionary()
        self._wrappers: list[weakref.ref[Any]] = []

    def find_wrappers(self) -> None:
        """Finds the DDP wrappers that the script has created so far."""
        found = sorted(
            wrappers_of(self._state.all_parameters()), key=lambda ddp: self._numbers_of(ddp.module.parameters())
        )
        self._wrappers = [weakref.ref(ddp) for ddp in found]

    def after_step(self) -> None:
        """Makes DDP rebuild its buckets now instead of in the next forward pass. Must be called on all ranks."""
        for ddp in self._living():
            if ddp not in self._buckets and rebuild_buckets(ddp):
                self._buckets[ddp] = self._present_buckets(ddp)

    def buckets(self) -> list[list[list[int]]]:
        """Returns the parameter indices per bucket for each wrapper; empty for a wrapper with its initial buckets."""
        return [self._buckets.get(ddp, []) for ddp in self._living()]

    def load_buckets(self, saved: list[list[list[int]]]) -> None:
        """Recreates the saved buckets by reducing zero gradients in the saved order.

        This changes the state of communication hooks. Must be called on all ranks.
        """
        parameters = list(self._state.all_parameters())
        # A step that has run again on the way to the saved one has shown DDP an order already.
        self.after_step()
        for ddp, buckets in zip(self._living(), saved, strict=False):
            if not buckets or buckets == self._present_buckets(ddp):
                continue
            order = [parameters[number] for bucket in buckets for number in bucket if number >= 0]
            wanted = {id(parameter) for bucket in gradient_buckets(ddp) for parameter in bucket}
            if not ddp.static_graph and set(map(id, order)) == wanted and all(each.requires_grad for each in order):
                reduce_zeros(ddp, order)
                self.after_step()
            if self._buckets.get(ddp) != buckets and (dist.get_world_size() > 2 or hook_states(ddp)):
                tell_user(
                    "after a restart, DDP reduces the gradients of one or two steps in another order, so the last "
                    "bits of the result may differ. That happens with static_graph=True"
                )

    def state_dict(self) -> list[Any]:
        """For each wrapper: whether its next forward pass sends the buffers, and the states of its hooks."""
        return [
            [bool(ddp.require_forward_param_sync), *(hook.state_dict() for hook in _hooks_of(ddp))]
            for ddp in self._living()
        ]

    def load_state_dict(self, saved: list[Any]) -> None:
        """Restores each DDP wrapper's buffer broadcast flag and communication hook states."""
        for ddp, (sends_buffers, *states) in zip(self._living(), saved, strict=False):
            ddp.require_forward_param_sync = sends_buffers
            for hook, state in zip(_hooks_of(ddp), states, strict=True):
                hook.load_state_dict(state)

    def _living(self) -> list[Any]:
        return [ddp for reference in self._wrappers if (ddp := reference()) is not None]

    def _numbers_of(self, parameters: Any) -> list[int]:
        return [self._numbers.get(id(parameter), -1) for parameter in parameters]

    def _present_buckets(self, ddp: Any) -> list[list[int]]:
        return [self._numbers_of(bucket) for bucket in gradient_buckets(ddp)]


def is_hook_state(thing: object) -> bool:
    """Whether ``thing`` is the state of one of torch's built-in communication hooks."""
    return type(thing).__module__.startswith("torch.distributed.algorithms.ddp_comm_hooks")


def _hooks_of(ddp: Any) -> list[Value]:
    """Returns the states of the built-in communication hooks of ``ddp``. The script must track custom hook state."""
    return [_attributes(state) for state in hook_states(ddp) if is_hook_state(state)]


def _attributes(hook_state: Any) -> Value:
    """Makes the attributes of a DDP communication hook's state savable, since it has no ``state_dict``."""
    names = getattr(hook_state, "__slots__", None) or vars(hook_state)
    found = {name: getattr(hook_state, name, None) for name in names if not name.endswith("group")}

    def load(state: dict[str, Any]) -> None:
        for name, saved in state.items():
            if value := as_value(found[name]):
                value.load_state_dict(saved)
            else:
                setattr(hook_state, name, saved)

    values = {name: as_value(thing) for name, thing in found.items()}
    return Value(lambda: {name: value.state_dict() if value else found[name] for name, value in values.items()}, load)
