"""Finds the objects of a training in any script, names them, and reduces each to a `ValueDigest`."""

from __future__ import annotations

import itertools
import os
import re
import sys
import sysconfig
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash
from torch import nn
from torch.optim import Optimizer, lr_scheduler

from seamark._base.patching import after_call
from seamark._torch.modules import non_persistent_buffers, own_buffers
from seamark._torch.tensors import is_sharded, shard_of
from seamark.verifying.guard import TORCH_FILES
from seamark.verifying.records import Kind, ValueDigest, Values

PARTS = 16
"""The number of sums of a tensor."""
LIBRARIES = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib")), str(Path(__file__).parents[1]), "<")
RARE_SCHEDULES = (
    lr_scheduler.StepLR, lr_scheduler.MultiStepLR, lr_scheduler.SequentialLR, lr_scheduler.ReduceLROnPlateau
)  # fmt: skip
"""These change the learning rate so seldom that a lost count would not show in it within a few steps."""
OF_SEAMARK = re.compile(r"step_\d{8,}\.(pt|ckpt)")


def tracked_objects(tracked: Any) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """The objects of a ``TrainingState`` or of None, and the states of those that are no model or optimizer."""
    if tracked is None:
        return {}, {}
    objects = tracked.objects
    schedules = {
        name: thing.state_dict() for name, thing in objects.items() if isinstance(thing, lr_scheduler.LRScheduler)
    }
    return objects, {**schedules, **tracked.other_states()}


class Objects:
    """Knows each module and schedule that is made or copied from now on, without keeping it alive."""

    def __init__(self) -> None:
        self._made = weakref.WeakValueDictionary[tuple[int, str], Any]()
        """By a serial number, and the line of the script that has made it."""
        self._serial = itertools.count()
        self._trained = weakref.WeakValueDictionary[int, Any]()
        """By id. The model of a finished training may linger, but not in a new process."""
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
        """All that a restart has to bring back, causes before their effects."""
        objects, states = tracked_objects(tracked)
        names, parameters = _parameters(self._models(optimizer, objects)[0], optimizer)
        own = next((name for name, thing in objects.items() if thing is optimizer), type(optimizer).__name__)
        values = _values("parameter", "parameter ", parameters)
        for number, group in enumerate(optimizer.param_groups):
            owner = f"{own}'s group {number}" if number else own
            for key in sorted(group.keys() - {"params", "param_names"}, key=lambda key: (key != "lr", key)):
                values |= _values("setting", f"{'learning rate' if key == 'lr' else key} of {owner}", group[key])
            for parameter in group["params"]:
                for key, state in sorted(optimizer.state.get(parameter, {}).items()):
                    values |= _values("optimizer state", f"{own}'s {key} of {names[id(parameter)]}", state)
        for schedule in list(self._made.values()):
            if isinstance(schedule, RARE_SCHEDULES) and schedule.optimizer is optimizer:
                counts = {key: getattr(schedule, key, None) for key in ("last_epoch", "best", "num_bad_epochs")}
                values |= _values("setting", f"{type(schedule).__name__}.", counts)
        values |= _values("tracked object", "tracked object ", states)
        return {name: value for name, value in values.items() if not name.endswith(getattr(optimizer, "unchecked", ()))}

    def after_step(self, optimizer: Optimizer, tracked: Any) -> Values:
        """The updated parameters, and what the forward pass has changed.

        Buffers are taken here because the step may include the forward pass, before which DDP's ranks differ.
        """
        trained, others = self._models(optimizer, tracked_objects(tracked)[0])
        updated = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        parameters = {
            name: parameter
            for name, parameter in _parameters(trained, optimizer)[1].items()
            if id(parameter) in updated
        }
        values = _values("parameter", "parameter ", parameters)
        for name, model in trained.items():
            for path, module in model.named_modules(prefix=name):
                kept = {
                    k: buffer for k, buffer in own_buffers(module).items() if k not in non_persistent_buffers(module)
                }
                values |= _values("buffer", f"buffer {path}.", kept)
        for name, model in others.items():
            for key, parameter in model.named_parameters():
                values |= _values("other model", f"parameter {key} of the {name}", parameter)
        return values

    def _models(self, optimizer: Optimizer, objects: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """The models that are tracked or that this optimizer trains, and those that none has trained, by name."""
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
    """A digest of the gradients that it has just used; empty if it has none."""
    gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
    digests = [_value("parameter", gradient).exact for gradient in gradients if gradient is not None]
    return xxhash.xxh3_64_hexdigest(" ".join(digests).encode()) if digests else ""


def written_files(work: str, cwd: str) -> dict[str, Values]:
    """The results in the files that the script has written, by their paths from ``cwd``. Text is often a log."""
    found = {}
    paths = (Path(directory, name) for directory, _, names in os.walk(work) for name in names)
    for path in sorted(paths):
        if not path.is_symlink() and not OF_SEAMARK.fullmatch(path.name):
            leaves = {}
            # A file may be torn, or need classes of the script.
            with suppress(Exception):
                leaves = dict(_leaves("", _read(path)))
            if results := _results(leaves):
                found[os.path.relpath(path, cwd)] = {key: _value("file", leaf) for key, leaf in results.items()}
    return found


def _results(leaves: dict[str, Any]) -> dict[str, Any]:
    """The tensors of floating-point numbers, or else all numbers.

    What stands beside weights, such as a counter for a log, may differ without harm. So may the states of generators.
    """
    tensors = {key: leaf for key, leaf in leaves.items() if torch.is_tensor(leaf)}
    weights = {key: tensor for key, tensor in tensors.items() if tensor.is_floating_point()}
    if weights or any(tensor.dtype == torch.uint8 for tensor in tensors.values()):
        return weights
    return {key: leaf for key, leaf in leaves.items() if not isinstance(leaf, str)}


def _read(path: Path) -> object:
    if path.suffix in TORCH_FILES:
        # The script has written this file itself.
        return torch.load(path, map_location="cpu", weights_only=False)
    if path.suffix == ".safetensors":
        return sys.modules["safetensors.torch"].load_file(path)
    return np.load(path) if path.suffix in (".npy", ".npz") else None


def _values(kind: Kind, name: str, state: object) -> Values:
    return {path: _value(kind, leaf) for path, leaf in _leaves(name, state)}


def _leaves(name: str, state: Any) -> Iterator[tuple[str, Any]]:
    """The tensors and builtin values in a state, with their paths."""
    entries: Iterable[tuple[object, object]] = ()
    if isinstance(state, nn.Module):
        entries = state.state_dict().items()
    elif isinstance(state, Mapping):
        entries = state.items()
    elif isinstance(state, list | tuple):
        entries = enumerate(state)
    elif isinstance(state, np.ndarray | np.generic):
        if state.dtype.kind in "biufc":
            yield name, torch.from_numpy(np.array(state))
    elif isinstance(state, torch.Tensor | int | float | str):
        yield name, state
    for key, entry in entries:
        yield from _leaves(f"{name}{key}" if name[-1:] in ("", " ", ".") else f"{name}.{key}", entry)


def _value(kind: Kind, leaf: Any) -> ValueDigest:
    if isinstance(leaf, str):
        return ValueDigest(kind, repr(leaf))
    if not isinstance(leaf, torch.Tensor):
        # A checkpoint may give back 0.0 for 0.
        is_whole = isinstance(leaf, float) and leaf.is_integer() and abs(leaf) < 1e15
        return ValueDigest(
            kind, repr(int(leaf) if is_whole else leaf), _finite([float(leaf)] if abs(leaf) < 1e300 else [])
        )
    tensor = shard_of(leaf) if is_sharded(leaf) else leaf
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or not tensor.numel():
        return ValueDigest(kind, "empty")
    tensor = tensor.detach().to_dense().cpu()
    tensor = tensor.dequantize() if tensor.is_quantized else tensor
    tensor = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).flatten().contiguous()
    if tensor.numel() == 1:
        single = _value(kind, tensor.item())
        return ValueDigest(kind, single.exact, single.sums, is_tensor=True)
    # numpy has no bfloat16 and no float8. float32 holds their values exactly.
    numbers = (tensor.float() if tensor.is_floating_point() and tensor.itemsize < 4 else tensor).numpy(force=True)
    starts = range(0, len(numbers), -(-len(numbers) // PARTS))
    with np.errstate(all="ignore"):
        sums = np.add.reduceat(numbers, starts, dtype=np.float64)
    # This module can't use ``_state``: it is loaded right after torch, when one of those may be half imported.
    return ValueDigest(kind, f"#{len(numbers)}:{xxhash.xxh3_64_hexdigest(numbers)}", _finite(sums), is_tensor=True)


def _finite(numbers: Any) -> tuple[float, ...]:
    return tuple(np.nan_to_num(numbers, posinf=0.0, neginf=0.0).tolist())
