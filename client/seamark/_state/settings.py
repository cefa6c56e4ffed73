"""Tracks settings that a step may change: hyperparameters, LR schedulers, ``eval()`` and ``requires_grad``.

An interrupted step runs again, so a change could be applied twice, or on only some ranks. After a fault, all settings
are therefore rolled back to the last committed step.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from seamark._state.state_dicts import to_builtin
from seamark._torch.tensors import tree_leaves
from seamark._worker.connection.notices import some, tell_user

UNCHANGING = {bool, float, int, type(None), str}
"""Immutable types, whose values need not be copied."""


class Settings:
    """The settings of the objects that ``build`` has returned, as of the last committed step."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._optimizers = {name: thing for name, thing in objects.items() if isinstance(thing, torch.optim.Optimizer)}
        self._schedules = {name: thing for name, thing in objects.items() if isinstance(thing, LRScheduler)}
        models = {name: thing for name, thing in objects.items() if isinstance(thing, nn.Module)}
        self._flags: dict[str, tuple[Any, str]] = {
            f"{path}.{flag}": (owner, flag)
            for name, model in models.items()
            for flag, owners in (("training", model.named_modules), ("requires_grad", model.named_parameters))
            for path, owner in owners(prefix=name)
        }
        """By its full name, each flag's module or parameter, and its attribute."""
        self._unfrozen: list[str] = []
        self.keep()
        self._built = self._committed
        self.first = self.described()
        """The hyperparameters and LR scheduler settings at the start of the run."""

    def keep(self) -> None:
        """Records the current settings as committed."""
        self._committed: dict[str, bool] = {name: getattr(*flag) for name, flag in self._flags.items()}
        self._hyperparameters = {name: _hyperparameters(optimizer) for name, optimizer in self._optimizers.items()}
        self._states = {name: copy.deepcopy(schedule.state_dict()) for name, schedule in self._schedules.items()}

    def put_back(self) -> None:
        """Undoes the changes since the last committed step."""
        self.set_flags(self._committed)
        for name, schedule in self._schedules.items():
            schedule.load_state_dict(copy.deepcopy(self._states[name]))
        for name, optimizer in self._optimizers.items():
            del optimizer.param_groups[len(self._hyperparameters[name]) :]
            for group, kept in zip(optimizer.param_groups, self._hyperparameters[name], strict=False):
                group.update(copy.deepcopy(kept))

    def changed_flags(self) -> dict[str, bool]:
        """The committed flags that differ from those which ``build`` has set."""
        return {name: value for name, value in self._committed.items() if value != self._built[name]}

    def set_flags(self, flags: Mapping[str, bool]) -> None:
        """Sets ``training`` and ``requires_grad`` flags by their fully qualified names."""
        for name, value in flags.items():
            if name in self._flags and getattr(*self._flags[name]) != value:
                setattr(*self._flags[name], value)

    def reset_flags(self) -> None:
        """Resets the ``training`` and ``requires_grad`` flags to their initial values."""
        self.set_flags(self._built)

    def unfreeze(self) -> None:
        """Unfreezes the parameters that the script has frozen: a new DDP would never reduce their gradients."""
        changed = self.changed_flags()
        self._unfrozen = [name for name in changed if name.endswith(".requires_grad") and not changed[name]]
        self.set_flags(dict.fromkeys(self._unfrozen, True))

    def freeze_again(self) -> None:
        """Freezes the parameters that `unfreeze` unfroze. Called when the loop resumes."""
        self.set_flags(dict.fromkeys(self._unfrozen, False))
        self._unfrozen = []

    def described(self) -> dict[str, str]:
        """Returns the committed hyperparameters and LR scheduler settings as text for the user."""
        return describe_settings(self._states, self._hyperparameters)

    def changed(self) -> str:
        """Names an LR scheduler or optimizer whose settings changed since the last commit; empty if none did."""
        for name, schedule in self._schedules.items():
            if getattr(schedule, "last_epoch", None) != self._states[name].get("last_epoch"):
                return name
        for name, optimizer in self._optimizers.items():
            for group, kept in zip(optimizer.param_groups, self._hyperparameters[name], strict=False):
                # To compare tensors, the processor would have to wait for the GPU.
                if any(group[key] != value for key, value in kept.items() if not isinstance(value, torch.Tensor)):
                    return f"a hyperparameter of {name}"
        return ""


def describe_settings(states: Mapping[str, Any], hyperparameters: Mapping[str, list[dict[str, Any]]]) -> dict[str, str]:
    """Returns the settings in the ``states`` of LR schedulers and in the groups of optimizers as text, by name."""
    found = {f"{name} {key}": value for name, state in states.items() for key, value in state.items()}
    for name, groups in hyperparameters.items():
        for number, group in enumerate(groups):
            owner = f"{name} group {number}" if number else name
            # A schedule changes the rate, and keeps the one that the script has set.
            found |= {f"{owner} {key}": value for key, value in group.items() if key != "initial_lr"}
            found |= {f"{owner} lr": group["initial_lr"]} if "initial_lr" in group else {}
    wanted = (name for name in found if " _" not in name and not name.endswith((" last_epoch", " base_lrs")))
    builtin = (
        name for name in wanted if all(type(leaf) in UNCHANGING for leaf in tree_leaves(to_builtin(found[name])))
    )
    return {name: str(to_builtin(found[name])) for name in builtin}


def name_continuation(
    origin: str,
    wanted: Mapping[str, str],
    saved: Mapping[str, str],
    cure: str = "For a new run, name another directory",
    how_to_restart: str = "",
    options: tuple[str, ...] = (),
) -> None:
    """Tells the user that a run continues a saved state, and which settings of the script have no effect."""
    replaced = [
        f"{name} is {saved[name]}, not {value}" for name, value in wanted.items() if saved.get(name, value) != value
    ]
    settings = f", with its original settings: {some(replaced, '; ')}" if replaced else ""
    text = f"the training continues from {origin}{settings}"
    text += f"; {how_to_restart}" if how_to_restart else ""
    if replaced:
        # The cure comes last, because it may end with the options for a command.
        tell_user(f"{text}. {cure}", options=options)
    else:
        tell_user(text)


def _hyperparameters(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    return [
        {
            key: value if type(value) in UNCHANGING else copy.deepcopy(value)
            for key, value in group.items()
            if key != "params"
        }
        for group in optimizer.param_groups
    ]
