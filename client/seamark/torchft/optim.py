"""An optimizer that begins a step of the manager with ``zero_grad``, and ends it with ``step``."""

from __future__ import annotations

from typing import Any

import torch

from seamark.manager import Manager


class OptimizerWrapper(torch.optim.Optimizer):  # type: ignore[misc] # torch has no type for it
    """Wraps an optimizer so that it applies gradients only if the manager commits the step.

    The wrapper subclasses ``Optimizer`` so that LR schedulers accept it, and exposes all attributes of the wrapped
    optimizer.

    Args:
        manager: the manager of this replica group.
        optim: the optimizer of the model.
    """

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer) -> None:
        # Without Optimizer.__init__: the parameters, the state and the hooks are those of the wrapped optimizer.
        self.manager = manager
        self.optim = optim

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Start the quorum of a step, and clear the gradients. Call it before the forward pass."""
        self.manager.start_quorum()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> None:
        """Apply the gradients if all ranks of this replica group have valid ones."""
        if closure is not None:
            raise ValueError("a closure would compute the gradients again after the vote: call step() without one")
        if self.manager.should_commit():
            self.optim.step()

    def state_dict(self) -> dict[str, Any]:
        """The state of the wrapped optimizer."""
        state: dict[str, Any] = self.optim.state_dict()
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer."""
        self.optim.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters to the wrapped optimizer."""
        self.optim.add_param_group(param_group)

    def __getattr__(self, name: str) -> Any:
        if name in ("optim", "manager"):  # a copy that has no attributes yet
            raise AttributeError(name)
        return getattr(self.optim, name)


Optimizer = OptimizerWrapper
"""An alias of `OptimizerWrapper`, exported as ``seamark.torchft.Optimizer``."""
