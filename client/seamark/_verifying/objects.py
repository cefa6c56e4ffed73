"""Finds and names the training objects of any script, and reduces each to a `ValueDigest`."""

from __future__ import annotations

import itertools
import os
import sys
import sysconfig
import weakref
from collections.abc import Mapping
from typing import Any

import torch
import xxhash
from torch import nn
from torch.optim import Optimizer, lr_scheduler

from seamark._base.patching import after_call
from seamark._base.user_code import SEAMARK
from seamark._torch.modules import non_persistent_buffers, own_buffers
from seamark._verifying.digests import digest_of, digests_of
from seamark._verifying.records import Values

LIBRARIES = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib")), SEAMARK + os.sep, "<")
RARE_SCHEDULES = (
    lr_scheduler.StepLR, lr_scheduler.MultiStepLR, lr_scheduler.SequentialLR, lr_scheduler.ReduceLROnPlateau
)  # fmt: skip
"""LR schedulers that change the rate so rarely that a lost step count would not show within a few steps."""


def tracked_objects(tracked: Any) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Returns a ``TrainingState``'s objects, and the states of all but its models and optimizers.

    Both are empty if ``tracked`` is None.
    """
    if tracked is None:
        return {}, {}
    objects = tracked.objects
    schedules = {
        name: thing.state_dict() for name, thing in objects.items() if isinstance(thing, lr_scheduler.LRScheduler)
    }
    return objects, {**schedules, **tracked.other_states()}


class Objects:
    """Weakly tracks the modules and LR schedulers that the script creates or copies, and digests their state."""

    def __init__(self) -> None:
        self._made = weakref.WeakValueDictionary[tuple[int, str], Any]()
        """The modules and LR schedulers, keyed by a serial number and the script line that created them."""
        self._serial = itertools.count()
        self._trained = weakref.WeakValueDictionary[int, Any]()
        """The models trained so far, by id. A finished run's model may linger, but not in a restarted process."""
        after_call(nn.Module, "__setstate__", self._add)
        for kind in (nn.Module, *RARE_SCHEDULES):
            after_call(kind, "__init__", self._add)

    def _add(self, made: object) -> None:
        if torch.compiler.is_compiling():
            return
        frame = sys._getframe()
        while frame.f_back and (frame.f_code.co_name == "__init__" or frame.f_code.co_filename.startswith(LIBRARIES)):
            frame = frame.f_back
        self._made[next(self._serial), f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"] = made

    def before_step(self, optimizer: Optimizer, tracked: Any) -> Values:
        """Returns digests of all state that a restart must restore, ordered so that causes precede their effects."""
        objects, states = tracked_objects(tracked)
        names, parameters = _parameters(self._models(optimizer, objects)[0], optimizer)
        own = next((name for name, thing in objects.items() if thing is optimizer), type(optimizer).__name__)
        values = digests_of("parameter", "parameter ", parameters)
        for number, group in enumerate(optimizer.param_groups):
            owner = f"{own}'s group {number}" if number else own
            for key in sorted(group.keys() - {"params", "param_names"}, key=lambda key: (key != "lr", key)):
                values |= digests_of("setting", f"{'learning rate' if key == 'lr' else key} of {owner}", group[key])
            for parameter in group["params"]:
                for key, state in sorted(optimizer.state.get(parameter, {}).items()):
                    values |= digests_of("optimizer state", f"{own}'s {key} of {names[id(parameter)]}", state)
        for schedule in list(self._made.values()):
            if isinstance(schedule, RARE_SCHEDULES) and schedule.optimizer is optimizer:
                counts = {key: getattr(schedule, key, None) for key in ("last_epoch", "best", "num_bad_epochs")}
                values |= digests_of("setting", f"{type(schedule).__name__}.", counts)
        values |= digests_of("tracked object", "tracked object ", states)
        return {name: value for name, value in values.items() if not name.endswith(getattr(optimizer, "unchecked", ()))}

    def after_step(self, optimizer: Optimizer, tracked: Any) -> Values:
        """Returns digests of the updated parameters, the buffers and the untrained models.

        Buffers are taken here because the step may include the forward pass, before which DDP's ranks differ.
        """
        trained, others = self._models(optimizer, tracked_objects(tracked)[0])
        updated = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        parameters = {
            name: parameter
            for name, parameter in _parameters(trained, optimizer)[1].items()
            if id(parameter) in updated
        }
        values = digests_of("parameter", "parameter ", parameters)
        for name, model in trained.items():
            for path, module in model.named_modules(prefix=name):
                kept = {
                    k: buffer for k, buffer in own_buffers(module).items() if k not in non_persistent_buffers(module)
                }
                values |= digests_of("buffer", f"buffer {path}.", kept)
        for name, model in others.items():
            for key, parameter in model.named_parameters():
                values |= digests_of("other model", f"parameter {key} of the {name}", parameter)
        return values

    def _models(self, optimizer: Optimizer, objects: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Returns two dicts by name: the models that are tracked or trained by ``optimizer``, and untrained models."""
        trained = {name: thing for name, thing in objects.items() if isinstance(thing, nn.Module)}
        others = {}
        known = {id(parameter) for model in trained.values() for parameter in model.parameters()}
        updated = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        modules = [(key, module) for key, module in list(self._made.items()) if isinstance(module, nn.Module)]
        found = [(key, module, set(map(id, module.parameters()))) for key, module in modules]
        # Of modules with the same parameters, the oldest is the model: it is made before its layers and its wrappers.
        for (_, line), model, own in sorted(found, key=lambda entry: (-len(entry[2]), entry[0])):
            name = type(model).__name__
            if own & updated - known:
                trained[f"{name}#{len(trained) + 1}" if name in trained else name] = model
            elif own - known and id(model) not in self._trained:
                others[f"{name} from {line}"] = model
            known |= own
        self._trained.update({id(model): model for model in trained.values()})
        return trained, others


def _parameters(models: Mapping[str, Any], optimizer: Optimizer) -> tuple[dict[int, str], dict[str, Any]]:
    """The names of all parameters by their ids, and the parameters by their names."""
    pairs = [pair for name, model in models.items() for pair in model.named_parameters(prefix=name)]
    updated = (parameter for group in optimizer.param_groups for parameter in group["params"])
    pairs += [(f"number {number} of {type(optimizer).__name__}", parameter) for number, parameter in enumerate(updated)]
    names: dict[int, str] = {}
    for name, parameter in pairs:
        names.setdefault(id(parameter), name)
    return names, {name: parameter for name, parameter in pairs if names[id(parameter)] == name}


def gradients_of(optimizer: Optimizer) -> str:
    """Returns a digest of the gradients that ``optimizer`` has just used, or an empty string if there are none."""
    gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
    digests = [digest_of("parameter", gradient).exact for gradient in gradients if gradient is not None]
    return xxhash.xxh3_64_hexdigest(" ".join(digests).encode()) if digests else ""
