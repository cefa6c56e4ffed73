"""Applies the user's changes to a state that was restored from another run, the *parent*.

What the new setup code makes differently from the parent's is a change, and wins. Everything else comes from the
checkpoint. Most values need no work here, because a snapshot has only what training has changed. Optimizers, LR
schedulers and other objects with a ``state_dict`` are the exception: they also save their settings.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import math
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from seamark._state.settings import UNCHANGING, describe_settings
from seamark._state.state_dicts import to_builtin, unprepared
from seamark._torch.tensors import map_tensors, tree_leaves

Values = dict[str, Any]

OF_THE_RATE = ("lr", "momentum")
"""The endings of the hyperparameters from which an LR scheduler computes its values."""
LONGEST_SHOWN, MOST_ITEMS = 40, 256
CONTAINERS = (dict, list, tuple)


def change_of(name: str, before: object, now: object) -> str:
    """Describes one change for the user."""
    return name if len(f"{before}{now}") > 2 * LONGEST_SHOWN else f"{name} ({before} before, {now} now)"


class Setup:
    """The settings of the script's objects before the first step.

    Attributes:
        described: the settings as text, by name. They are saved as ``Metadata.setup``.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        objects = {name: unprepared(thing) for name, thing in objects.items()}
        self._optimizers = {name: each for name, each in objects.items() if isinstance(each, torch.optim.Optimizer)}
        schedulers = {name: each for name, each in objects.items() if isinstance(each, LRScheduler)}
        inner = {id(part) for name, each in schedulers.items() for _, part in list(_tree_of(name, each))[1:]}
        self._outermost = {name: each for name, each in schedulers.items() if id(each) not in inner}
        self._schedulers = dict(part for name, each in self._outermost.items() for part in _tree_of(name, each))
        self._groups = {name: list(map(_plain, each.param_groups)) for name, each in self._optimizers.items()}
        self._values = {name: _plain(vars(each)) for name, each in self._schedulers.items()}
        self._others = {
            name: each
            for name, each in objects.items()
            if hasattr(each, "state_dict") and not isinstance(each, nn.Module | torch.optim.Optimizer | LRScheduler)
        }
        self._values |= {name: _scalars_of(each) for name, each in self._others.items()}
        states = {
            name: {key.lstrip("_"): value for key, value in values.items() if key != "_last_lr"}
            for name, values in self._values.items()
        }
        self.described = describe_settings(*map_tensors(lambda _, tensor: tensor.item(), (states, self._groups)))

    @property
    def holders(self) -> list[object]:
        """The objects whose changes `apply` takes care of."""
        return [*self._schedulers.values(), *(g for each in self._optimizers.values() for g in each.param_groups)]

    def changed(self, before: Mapping[str, str]) -> list[str]:
        """Returns the names of the settings that differ from ``before``, which another setup has described."""
        return [name for name, value in self.described.items() if before.get(name, value) != value]

    def step_schedules(self, step: int) -> list[str]:
        """Returns the names of the LR schedulers that count steps rather than epochs, in a state after ``step``."""
        return [name for name, each in self._outermost.items() if _is_timed(each) and 2 * _count_of(each) > step]

    def schedule_steps(self) -> int:
        """Returns how often the LR schedulers have stepped, in total."""
        # A scheduler of the script may count in any way.
        with contextlib.suppress(TypeError, ValueError):
            return sum(map(_count_of, self._outermost.values()))
        return 0

    def apply(self, before: Mapping[str, str]) -> tuple[list[str], list[str]]:
        """Gives the restored objects the settings that differ from ``before``. Call it right after the restore.

        Returns:
            The changes, and what could not be applied, both as text for the user.
        """
        changed, failed = self.changed(before), list[str]()
        changes = [change_of(name, before[name], self.described[name]) for name in changed]
        for name, thing in (self._schedulers | self._others).items():
            if values := {k: v for k, v in self._values[name].items() if f"{name} {k.lstrip('_')}" in changed}:
                if name in self._others:
                    thing.load_state_dict(thing.state_dict() | values)
                else:
                    thing.__dict__.update(_plain(values))
        for name, optimizer in self._optimizers.items():
            restored = list(map(_plain, optimizer.param_groups))
            self._set_hyperparameters(name, before)
            try:
                self._follow_schedule(name, before, restored)
            except Exception as error:
                failed.append(f"the schedule of {name}, which can't be advanced to the saved step ({error})")
            rates = [", ".join(f"{rate:.6g}" for rate in _rates(each)) for each in (restored, optimizer.param_groups)]
            if rates[0] != rates[1]:
                is_known = self._schedulers_of(name) or before.get(f"{name} lr") == str(restored[0].get("lr"))
                when = "at this step" if is_known else "until the script sets it again"
                changes.append(change_of(f"the rate of {name} {when}", *rates))
        return changes, failed

    def _schedulers_of(self, name: str) -> dict[str, Any]:
        # A wrapper has the groups of the optimizer inside of it.
        groups = self._optimizers[name].param_groups
        optimizers = {key: getattr(each, "optimizer", None) for key, each in self._outermost.items()}
        return {
            key: self._outermost[key] for key, each in optimizers.items() if getattr(each, "param_groups", 0) is groups
        }

    def _set_hyperparameters(self, name: str, before: Mapping[str, str]) -> None:
        changed = self.changed(before)
        for number, (group, first) in enumerate(zip(self._optimizers[name].param_groups, self._groups[name])):  # noqa: B905
            owner = f"{name} group {number}" if number else name
            values = {key: value for key, value in first.items() if f"{owner} {key}" in changed}
            if "lr" in values:
                values |= {"initial_lr": first["initial_lr"]} if "initial_lr" in first else {}
                values["lr"] = _scaled(group["lr"], before[f"{owner} lr"], values.get("initial_lr", values["lr"]))
            _update(group, values)

    def _follow_schedule(self, name: str, before: Mapping[str, str], restored: list[Values]) -> None:
        """Advances an optimizer's new LR schedulers to the saved step, if they differ from the parent's."""
        groups, first = self._optimizers[name].param_groups, self._groups[name]
        if not (timed := {key: each for key, each in self._schedulers_of(name).items() if _is_timed(each)}):
            return
        tree = dict(part for key, each in timed.items() for part in _tree_of(key, each))
        loaded, values = list(map(_plain, groups)), {key: _plain(vars(each)) for key, each in tree.items()}
        is_changed = any(
            each.startswith(tuple(f"{key} " for key in tree)) or (each.startswith(name) and each.endswith(OF_THE_RATE))
            for each in self.changed(before)
        )
        # Only its results show that a function has changed, or a scheduler that ``before`` does not describe.
        is_opaque = any(_has_own_code(each) or f"{key} step_count" not in before for key, each in tree.items())
        if not is_changed and not is_opaque:
            return
        counts, scheduled = sorted((_count_of(each), key) for key, each in timed.items()), list[Values]()
        try:
            _set_state(tree, self._values, groups, first)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                for count, key in counts:
                    for _ in range(count - _count_of(timed[key])):
                        timed[key].step()
            pairs = zip(_rates(groups), _rates(restored), strict=True)
            if is_changed or not all(math.isclose(*pair, rel_tol=1e-9) for pair in pairs):
                for group, begin in zip(map(_plain, groups), first, strict=True):
                    scheduled.append({k: v for k, v in group.items() if k == "lr" or repr(v) != repr(begin.get(k))})
        finally:
            _set_state({} if scheduled else tree, values, groups, loaded)
        _set_state({}, {}, groups, scheduled)


def _tree_of(name: str, scheduler: Any, depth: int = 4) -> Iterator[tuple[str, Any]]:
    """Yields an LR scheduler, and then those inside of it, with their names."""
    yield name, scheduler
    members = (each for value in vars(scheduler).values() for each in (value if type(value) is list else [value]))
    for number, inner in enumerate(each for each in members if isinstance(each, LRScheduler) and depth):
        yield from _tree_of(f"{name}[{number}]", inner, depth - 1)


def _count_of(scheduler: Any) -> int:
    """Returns how often an LR scheduler has stepped. A ChainedScheduler leaves the counting to its members."""
    return int(next((each.last_epoch for _, each in _tree_of("", scheduler) if hasattr(each, "last_epoch")), 0))


def _is_timed(scheduler: Any) -> bool:
    """Whether an LR scheduler depends only on the number of its steps, and not on a metric."""
    arguments = inspect.signature(scheduler.step).parameters.values()
    return not any(each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD for each in arguments)


def _has_own_code(scheduler: Any) -> bool:
    return "lr_lambdas" in vars(scheduler) or not type(scheduler).__module__.startswith("torch.")


def _plain(values: Mapping[str, Any]) -> Values:
    """Returns a copy of the entries that consist of numbers and texts."""

    def is_plain(leaf: Any) -> bool:
        return type(leaf) in UNCHANGING or (type(leaf) is torch.Tensor and leaf.numel() == 1 and leaf.is_leaf)

    short = (key for key, value in values.items() if not isinstance(value, CONTAINERS) or len(value) <= MOST_ITEMS)
    plain = (key for key in short if key != "params" and all(map(is_plain, tree_leaves(to_builtin(values[key])))))
    return {key: copy.deepcopy(values[key]) for key in plain}


def _scalars_of(thing: Any) -> Values:
    state = thing.state_dict()
    items = state.items() if isinstance(state, dict) else ()
    return {key: value for key, value in items if type(key) is str and type(value) in UNCHANGING}


def _rates(groups: list[Values]) -> list[float]:
    return [float(group["lr"]) for group in groups if group.get("lr") is not None]


def _scaled(rate: Any, first: str, new_first: Any) -> Any:
    """Returns the rate for a new initial one. What the run has done to the rate so far applies to the new one too."""
    with contextlib.suppress(ValueError, TypeError, ZeroDivisionError):
        if float(rate) != float(first):
            return float(new_first) * (float(rate) / float(first))
    return new_first


def _update(group: Values, values: Values) -> None:
    for key, value in values.items():
        # A CUDA graph or a compiled step may have the address of a tensor.
        if isinstance(group.get(key), torch.Tensor) and value is not None:
            group[key].fill_(float(value))
        else:
            group[key] = value


def _set_state(schedulers: Values, values: Mapping[str, Values], groups: list[Values], settings: list[Values]) -> None:
    for name, scheduler in schedulers.items():
        scheduler.__dict__.update(_plain(values[name]))
    for group, own in zip(groups, settings, strict=False):
        _update(group, _plain(own))
