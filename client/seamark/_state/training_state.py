"""The state of a run in this process: models, optimizers, plain values, anything with a ``state_dict``."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from seamark._state.buffers import Buffers
from seamark._state.checksums import checksum
from seamark._state.extra_state import load_extra_state
from seamark._state.in_place import FirstTensors, OptimizerTensors
from seamark._state.megatron import MegatronModels, holds_optimizers
from seamark._state.paged_state import keeping_pages
from seamark._state.resharding import offsets
from seamark._state.schema import BUFFERS, OFFSETS, OPTIMIZED, VERSION, WITHOUT_MODEL, PackedState, entries, metadata
from seamark._state.settings import Settings
from seamark._state.state_dicts import (
    copied,
    from_builtin,
    has_torch_format,
    load_exactly,
    parameters_of,
    sharded_as,
    to_builtin,
)
from seamark._state.stateful import Value, as_metric, as_value
from seamark._state.subclasses import by_owner, load_parts, with_parts, with_wrappers
from seamark._torch import gpu
from seamark._torch.fsdp1 import FlatParameters
from seamark._torch.group import own_rank
from seamark._torch.modules import all_buffers, scaler_stages
from seamark._torch.tensors import is_sharded, local, map_tensors, on_gpu, parts_of, tensors_by_path, tree_leaves
from seamark._worker.activity.updates import UPDATES
from seamark._worker.calls.running_calls import is_in_wrapped_function

BUILD = "build() returned"


class TrainingState:
    """Packs and loads the named objects of a run.

    Args:
        objects: the script's objects, by name.
        given_by: the words before the name of an object in an error.
        left_out: the ids of parameters to exclude from the state.
    """

    def __init__(self, objects: Mapping[str, Any], given_by: str = BUILD, left_out: Container[int] = ()) -> None:
        _check(objects, given_by)
        self.objects = dict(objects)
        self.flat = FlatParameters(model for _, model in self.models())
        """The parameters that FSDP1 manages."""
        self.flat.register_shards()
        self.settings = Settings(self.objects)
        self._first_tensors = FirstTensors(self.objects)
        self._stateful = {
            name: as_value(thing) or thing for name, thing in objects.items() if not isinstance(thing, nn.Module)
        }
        """All objects but the models."""
        # Kept here because FSDP2 puts other parameters into its modules during a forward pass.
        self.parameters = {
            name: {key: parameter for key, parameter in model.named_parameters() if id(parameter) not in left_out}
            for name, model in self.models()
        }
        # The hooks must not refer to this object: its memory has to be free as soon as a new state replaces it.
        self.steps_of_optimizers = steps = Counter[str]()
        """The completed updates of each optimizer. Only ``call.live`` counts them, to detect a torn state."""
        UPDATES.install(in_compiled_code=given_by != BUILD)
        for name, thing in self.objects.items():
            if isinstance(thing, torch.optim.Optimizer):
                if given_by == BUILD:
                    thing.register_step_post_hook(lambda *_, name=name: steps.__setitem__(name, steps[name] + 1))
                known = {id(parameter) for _, _, parameter in self._all_parameters()}
                if others := [parameter for parameter in parameters_of(thing) if id(parameter) not in known]:
                    self.parameters[name + WITHOUT_MODEL] = {str(index): tensor for index, tensor in enumerate(others)}
        gpu.note_model(self.all_parameters())
        self.shard = self._find_shard()
        """This rank's coordinates in the sharded mesh dimensions, or under FSDP1 its rank. Empty without sharding."""
        self.buffers = Buffers(dict(self.models()), keeps_values=given_by == BUILD)
        modules = [found for name, model in self.models() for found in model.named_modules(prefix=name)]
        self._in_modules = {
            f"{path}._extra_state": Value(module.get_extra_state, functools.partial(load_extra_state, module))
            for path, module in modules
            if type(module).get_extra_state is not nn.Module.get_extra_state
        }
        """Module state other than parameters and buffers: extra state and metric accumulators."""
        self._metrics = {f"{path}.metric_state": metric for path, module in modules if (metric := as_metric(module))}
        self._in_modules |= self._metrics
        self.is_sharded = bool(self.flat) or any(is_sharded(weight) for _, _, weight in self._all_parameters())
        """Whether any parameter is sharded. If so, the objects refer to process groups and can't outlive them."""
        self.megatron = MegatronModels()
        self._offsets: dict[str, dict[str, list[int]]] = {}
        self._backup: list[tuple[nn.Parameter, dict[str, torch.Tensor]]] = []
        self._loaded_into: list[tuple[torch.device, tuple[int, ...]]] | None = None
        """The devices and strides of the parameters at the last `load`."""
        self._not_on_gpu_yet: Mapping[str, list[str]] = {}
        """Loaded tensors that wait for the script to move the models to a GPU."""
        for parameter in self.all_parameters() if given_by == BUILD or is_in_wrapped_function() else ():
            if parameter.requires_grad and parameter.is_leaf:
                parameter.register_post_accumulate_grad_hook(_let_signals_in)

    def models(self) -> Iterator[tuple[str, nn.Module]]:
        """The models, by name."""
        return ((name, thing) for name, thing in self.objects.items() if isinstance(thing, nn.Module))

    def optimizers(self) -> Iterator[tuple[str, torch.optim.Optimizer]]:
        """The optimizers, by name."""
        return ((name, thing) for name, thing in self.objects.items() if isinstance(thing, torch.optim.Optimizer))

    def of_this_rank(self) -> dict[str, Any]:
        """The objects that may differ by rank, by name. Each has a ``state_dict``."""
        alike = torch.optim.Optimizer | LRScheduler | torch.amp.GradScaler
        return {name: thing for name, thing in self._stateful.items() if not isinstance(thing, alike)} | self._metrics

    def is_tensor_parallel(self) -> bool:
        """Whether parameters are sharded by something other than FSDP2, so that ranks compute on the same batch."""
        if not self.is_sharded:
            return False
        from torch.distributed.fsdp import FSDPModule

        modules = (module for _, model in self.models() for module in model.modules() if isinstance(module, FSDPModule))
        by_fsdp = {id(parameter) for module in modules for parameter in module.parameters()}
        return any(
            id(parameter) not in by_fsdp or not all(placement.is_replicate() for placement in parameter.placements[:-1])
            for parameter in self.all_parameters()
            if is_sharded(parameter)
        )

    def _find_shard(self) -> tuple[int, ...]:
        if self.flat:
            # Each wrapper may have its own strategy and process group.
            return (own_rank(),)
        found: dict[str, int] = {}
        for _, _, parameter in self._all_parameters():
            if is_sharded(parameter):
                mesh, placements = parameter.device_mesh, parameter.placements
                names = mesh.mesh_dim_names or tuple(map(str, range(mesh.ndim)))
                for dimension, placement in enumerate(placements):
                    if placement.is_shard():
                        found[names[dimension]] = mesh.get_local_rank(dimension)
        return tuple(found[name] for name in sorted(found))

    def undo_forward(self) -> None:
        """Removes what an interrupted step has left: gradients, changed buffers, and the stages of a GradScaler."""
        for _, _, parameter in self._all_parameters():
            parameter.grad = None
        self.buffers.put_back()
        for stages in self.scaler_stages():
            stages.clear()

    def scaler_stages(self) -> list[dict[int, Any]]:
        """The stages of each GradScaler that is in the middle of a step: after ``unscale_``, and before ``update``."""
        scalers = (thing for thing in self.objects.values() if isinstance(thing, torch.amp.GradScaler))
        return list(filter(None, map(scaler_stages, scalers)))

    def back_up_parameters(self) -> None:
        """Copies the parameters into the host's memory, until all ranks have made a step with them.

        DDP's constructor overwrites them with those of rank 0. If NCCL aborts that broadcast, they get wrong values.
        """
        whole = (parameter for parameter in self.all_parameters() if not is_sharded(parameter))
        self._backup = [(parameter, copied(parts_of(parameter))) for parameter in whole]

    def restore_parameters(self) -> None:
        """Restores the parameters from the backup, if any, and frees it so that it can't undo a later update."""
        for parameter, values in self._backup:
            load_parts(parameter, values)
        self.drop_backup()

    def drop_backup(self) -> None:
        """Frees the copies made by `back_up_parameters`."""
        self._backup = []

    def checksums(self) -> dict[str, int]:
        """Returns the checksums of this rank's parameters, keyed by fully qualified name."""
        return {name: checksum(local(parameter)) for name, parameter in self.named_parameters().items()}

    def gradients(self) -> list[torch.Tensor]:
        """The gradients that backward passes have left."""
        return [parameter.grad for _, _, parameter in self._all_parameters() if parameter.grad is not None]

    @property
    def optimizer_steps(self) -> int:
        """How many steps all optimizers have made in this process."""
        return self.steps_of_optimizers.total()

    def updated_optimizers(self, since: int) -> list[Any]:
        """Returns the optimizers that have begun an update after ``UPDATES.count`` had the value ``since``."""
        return [optimizer for _, optimizer in self.optimizers() if UPDATES.has_updated(optimizer, since)]

    def has(self, thing: object) -> bool:
        """Whether this state covers ``thing``, directly, as a wrapper such as DDP, or through its parameters."""
        if {id(thing), id(getattr(thing, "module", None))} & set(map(id, self.objects.values())):
            return True
        known = set(map(id, self.all_parameters()))
        return isinstance(thing, nn.Module) and {id(parameter) for parameter in thing.parameters()} <= known

    def all_parameters(self) -> Iterator[nn.Parameter]:
        """The parameters of all models and optimizers."""
        return (parameter for _, _, parameter in self._all_parameters())

    def named_parameters(self) -> dict[str, nn.Parameter]:
        """Returns the parameters of all models and optimizers, keyed by fully qualified name."""
        return {f"{name}.{key}": parameter for name, key, parameter in self._all_parameters()}

    def _all_parameters(self) -> Iterator[tuple[str, str, nn.Parameter]]:
        return (
            (name, key, parameter)
            for name, parameters in self.parameters.items()
            for key, parameter in parameters.items()
        )

    def tensors(self) -> Iterator[torch.Tensor]:
        """All tensors that `load` replaces."""
        for _, model in self.models():
            yield from all_buffers(model)
        for _, _, parameter in self._all_parameters():
            yield parameter
        for thing in self._stateful.values():
            yield from (leaf for leaf in tree_leaves(thing.state_dict()) if isinstance(leaf, torch.Tensor))

    # --- packing -------------------------------------------------------------------------------------------

    def packed(self, *, is_committed: bool = True) -> PackedState:
        """The state as tensors and plain data. The tensors are not copied.

        Args:
            is_committed: whether the buffers are those of the last commit, or the present ones.
        """
        state: PackedState = self.memory() | self.described() | self.other_states()
        state |= entries(version=VERSION, flags=self.settings.changed_flags(), first_settings=self.settings.first)
        for name, thing in self.objects.items():
            if isinstance(thing, nn.Module):
                state[name + BUFFERS] = self.buffers.packed(name) if is_committed else self.buffers.present(name)
            elif name not in state:
                state[name] = to_builtin(thing.state_dict())
        names = (*self._in_modules, *self._stateful)
        paths = {name: found for name in names if (found := on_gpu(state[name]))}
        if paths or self._not_on_gpu_yet:
            state |= entries(on_a_GPU={**paths, **self._not_on_gpu_yet})
        if in_place := self._first_tensors.still_there():
            state |= entries(changed_in_place=in_place)
        if replacing := self._first_tensors.replacing_optimizers():
            state |= entries(replacing_optimizers=replacing)
        return state

    def described(self) -> PackedState:
        """The entries that say where each shard begins, and which parameters each optimizer has."""
        # For sharded tensors, they take longer than all the rest.
        if not self._offsets:
            unplaced = self.flat.ids(only_sharded=True)
            self._offsets = {name + OFFSETS: offsets(found, unplaced) for name, found in self.parameters.items()}
        names = {id(parameter): [model, key] for model, key, parameter in self._all_parameters()}
        return self._offsets | {
            name + OPTIMIZED: [names.get(id(parameter), ["", ""]) for parameter in parameters_of(optimizer)]
            for name, optimizer in self.optimizers()
        }

    def other_states(self, but: Container[str] = ()) -> dict[str, Any]:
        """Packs the modules' extra state and all objects except models, optimizers and LR schedulers."""
        return {
            name: to_builtin(thing.state_dict())
            for name, thing in (self._stateful | self._in_modules).items()
            if name not in but and not isinstance(thing, torch.optim.Optimizer | LRScheduler)
        }

    def names_of_states(self) -> list[str]:
        """The keys of a packed state that have the result of a ``state_dict``."""
        return [*self._stateful, *self._in_modules]

    def memory(self) -> dict[str, dict[str, torch.Tensor]]:
        """Returns the parameters' local tensors without copying them, keyed as in a packed state."""
        return {name: with_parts(parameters) for name, parameters in self.parameters.items()}

    def load(self, state: Mapping[str, Any], *, is_borrowed: bool = False) -> None:
        """Loads a packed state into the existing tensors. Parameters received directly into `memory` are not copied.

        An error of an object's ``load_state_dict`` has the object's name as its last note.

        Args:
            state: as `packed` returns it.
            is_borrowed: whether its tensors are views of a staging buffer or a file, which no object may keep.
        """
        self.load_models(state, {name: state[name + BUFFERS] for name, _ in self.models()})
        self._load_others(state, is_borrowed=is_borrowed)
        self._first_tensors.put_back(metadata(state).get("changed_in_place", []))
        self.settings.set_flags(metadata(state)["flags"])
        self.settings.keep()
        self.settings.first = metadata(state).get("first_settings") or self.settings.described()

    def load_models(self, memory: Mapping[str, Any], buffers: Mapping[str, Any]) -> None:
        """Loads the parameters and buffers of all models. Both arguments are keyed by model name."""
        with torch.no_grad():
            for name, parameters in self.parameters.items():
                saved = by_owner(memory[name]) if parameters else {}
                for key, parameter in parameters.items():
                    load_parts(parameter, saved[key])
        for name, _ in self.models():
            self.buffers.load(name, buffers[name])

    def follow_models(self) -> None:
        """Reloads the non-model state if the script changed the models' device or memory layout after `load`."""
        if self._loaded_into not in (None, self._layouts()):
            self._load_others(self.packed())

    def _load_others(self, state: Mapping[str, Any], *, is_borrowed: bool = False) -> None:
        """Loads everything except parameters and buffers. Tensors that were on a GPU move to the models' GPU."""
        self._loaded_into, paths = self._layouts(), metadata(state).get("on_a_GPU", {})
        gpus = {name: device for name in paths if (device := self._gpu_for(name))}
        self._not_on_gpu_yet = {name: paths[name] for name in paths if name not in gpus}
        replacing = metadata(state).get("replacing_optimizers", [])
        keeping = {name: optimizer for name, optimizer in self.optimizers() if name not in replacing}
        existing = OptimizerTensors(keeping, self.all_parameters())

        def placed(name: str, value: Any) -> Any:
            devices = self._gpus_of(name, value, paths[name], gpus[name]) if name in gpus else {}

            def place(path: str, tensor: torch.Tensor) -> torch.Tensor:
                device = devices.get(path, tensor.device)
                filled = existing.fill(name, path, tensor, device)
                return tensor.to(device, copy=is_borrowed) if filled is None else filled

            return with_wrappers(map_tensors(place, value))

        # A training may continue in another precision, and then the optimizers follow the parameters.
        saved = (state.get(name, {}).get(key, parameter) for name, key, parameter in self._all_parameters())
        same_types = [tensor.dtype for tensor in saved] == [parameter.dtype for parameter in self.all_parameters()]
        for name, thing in self._stateful.items():
            try:
                with keeping_pages(thing, state[name]) as rest:
                    self._load_object(name, {**state, name: placed(name, rest)}, types=same_types, devices=name in gpus)
            except Exception as error:
                error.add_note(name)
                raise
        existing.put_back()
        # A metric or an extra state that the saved state lacks keeps its initial value.
        for name in self._in_modules.keys() & state.keys():
            self._in_modules[name].load_state_dict(placed(name, state[name]))

    def on_devices(self, name: str, value: Any, state: Mapping[str, Any]) -> Any:
        """Returns an object's saved state ``value`` with its wrappers. Tensors from a GPU go to the models' GPU."""
        device = self._gpu_for(name)
        if device is None:
            return with_wrappers(value)
        devices = self._gpus_of(name, value, metadata(state).get("on_a_GPU", {}).get(name, []), device)
        moved = map_tensors(lambda path, tensor: tensor.to(devices[path]) if path in devices else tensor, value)
        return with_wrappers(moved)

    def _gpus_of(self, name: str, saved: Any, paths: list[str], usual: torch.device) -> dict[str, torch.device]:
        """The GPU for each of these tensors in an object's saved state. With a ``device_map``, a process has several.

        An optimizer's tensor follows its parameter, and any other the tensor that it replaces.
        """
        thing, like = (self._stateful | self._in_modules).get(name), dict[str, torch.Tensor]()
        if paths and thing is not None and len(gpu.devices()) > 1:
            if isinstance(thing, torch.optim.Optimizer) and has_torch_format(saved):
                for index, parameter in enumerate(parameters_of(thing)):
                    like |= dict.fromkeys(tensors_by_path({"state": {index: saved["state"].get(index)}}), parameter)
            else:
                like = tensors_by_path(to_builtin(thing.state_dict()))
        return {path: like[path].device if path in like and like[path].is_cuda else usual for path in paths}

    def _gpu_for(self, name: str) -> torch.device | None:
        """Returns the GPU for the tensors of the object ``name``, normally the GPU that holds the models.

        If the models are not on a GPU, as with offloading, optimizers get None and other objects get this rank's GPU,
        if any.
        """
        device = next((parameter.device for parameter in self.all_parameters() if parameter.is_cuda), None)
        if device or isinstance(self.objects.get(name), torch.optim.Optimizer) or (own := gpu.own()) is None:
            return device
        return torch.device("cuda", own)

    def _load_object(self, name: str, state: Mapping[str, Any], *, types: bool, devices: bool) -> None:
        thing = self._stateful[name]
        if isinstance(thing, torch.optim.Optimizer) and has_torch_format(state[name]):
            # The script may have added groups during the training.
            for group in state[name]["param_groups"][len(thing.param_groups) :]:
                names = [state[name + OPTIMIZED][index] for index in group["params"]]
                thing.add_param_group({"params": [self.parameters[model][key] for model, key in names]})
            load_exactly(thing, state[name], types=types, devices=devices)
        else:
            thing.load_state_dict(from_builtin(state[name], thing.state_dict()))
            for parameter, entry in thing.state.items() if isinstance(thing, torch.optim.Optimizer) else ():
                entry.update(sharded_as(entry, parameter))

    def _layouts(self) -> list[tuple[torch.device, tuple[int, ...]]]:
        return [(parameter.device, parameter.stride()) for parameter in self.all_parameters()]


def _check(objects: object, given_by: str) -> None:
    """Raises a TypeError if the script passed an object that can't be restored after a fault."""
    if not isinstance(objects, Mapping):
        kind = type(objects).__name__
        raise TypeError(f'build() returned a {kind}: return a dict, as {{"model": model, "optimizer": optimizer}}')
    for name, thing in objects.items():
        if isinstance(thing, nn.parallel.DistributedDataParallel):
            raise TypeError(
                f"build() returned {name!r} in DistributedDataParallel, which communicates: return the model itself, "
                f"and wrap live.{name} after call.live()"
            )
        if type(thing).__name__ == "ZeroRedundancyOptimizer":
            raise TypeError(
                f"build() returned {name!r}, a ZeroRedundancyOptimizer, whose step communicates and so can't be "
                "committed: use a plain optimizer, and fully_shard() to shard its state across the ranks"
            )
        if given_by == BUILD and holds_optimizers(thing):
            raise TypeError(
                f"build() returned {name!r}, which belongs to an optimizer of Megatron, whose step communicates and so "
                "can't be committed: use seamark.track() or --auto-resume"
            )
        if (
            given_by == BUILD
            and as_value(thing)
            and name in ("state", "step", "steps", "data", "commit", "update", "report")
        ):
            raise TypeError(f"build() returned {name!r}, but live.{name} is Seamark's own: give it another name")
        leaves = [leaf for leaf in tree_leaves(thing) if not isinstance(leaf, dict | list) and leaf is not thing]
        if as_value(thing) and any(hasattr(leaf, "state_dict") or as_value(leaf) for leaf in leaves):
            raise TypeError(
                f"{given_by} {name!r}, a {type(thing).__name__} with a model, optimizer or generator in it: hand over "
                "each of these under its own name"
            )
        if not hasattr(thing, "state_dict") and not as_value(thing):
            raise TypeError(
                f"{given_by} {name!r}, a {type(thing).__name__} without state_dict(): put numbers and tensors into "
                f'a dict, as {{"{name}": ...}}, and change them there. Use a list in place of a deque or set, and a '
                "tensor in place of an array"
            )


def _let_signals_in(_: torch.Tensor) -> None:
    """A no-op gradient hook that lets Python handle signals during the backward pass.

    A fault interrupts the main thread with a signal, which is handled only while Python code runs. Without this hook, a
    large model's backward pass would continue for seconds while the other ranks wait.
    """
