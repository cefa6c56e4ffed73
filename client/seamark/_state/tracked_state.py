"""The state of the objects that a script has given to ``track``, or that a framework trains."""

from __future__ import annotations

import contextlib
import json
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Sampler

from seamark._base.aborts import RunRefused
from seamark._base.exceptions import RestartAbort
from seamark._state import megatron
from seamark._state.census.census import Census, LoopStart
from seamark._state.changes import Setup
from seamark._state.ddp_state import DdpState, is_hook_state
from seamark._state.encoding import from_bytes, pack, to_bytes
from seamark._state.extra_state import is_pickle
from seamark._state.first_weights import FirstWeights, Stretch
from seamark._state.gradients import Gradients
from seamark._state.layout import SMALL
from seamark._state.loaders import endless
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.orders import note_first_orders
from seamark._state.loaders.process_loaders import expect_workers, running_workers, watch_loaders, workers_in_brief
from seamark._state.logger_flush import LoggerFlush
from seamark._state.loop_state import LoopState
from seamark._state.pretrained import PretrainedModels
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._state.restore_check import is_restored
from seamark._state.schema import BUFFERS, PackedState, entries, metadata
from seamark._state.state_dicts import copied, from_builtin, to_builtin, unprepared
from seamark._state.stateful import Value, as_value
from seamark._state.step_size import StepMeter
from seamark._state.subclasses import load_parts
from seamark._state.training_state import TrainingState
from seamark._state.unchanged import UnchangedTensors
from seamark._state.variables.variables import Variables
from seamark._state.withheld import note_secrets_of_job, without_secrets
from seamark._torch.ddp import find_earlier_wrappers
from seamark._torch.fsdp1 import FlatParameters
from seamark._torch.group import gather, own_rank, world_size
from seamark._torch.modules import all_buffers, non_persistent_buffers, own_parameters
from seamark._torch.tensors import is_sharded, is_wrapper, local, on_gpu, parts_of, tensors_in, tree_leaves
from seamark._worker.errors.suspects import SUSPECTS
from seamark._worker.hangs.stall_timeouts import PAUSES

HOOKS = "state of DDP's communication hook"


class TrackedState(LoopState):
    """Packs and restores the tracked objects of a run, under the names that the script gave them.

    Args:
        given: the objects.
        position: returns the entries that say where the loop is.
        left_out: the ids of parameters to exclude from the state.

    Raises:
        TypeError: one of the objects can't be saved.
    """

    is_cut_short = False
    """Whether the script has left out the rest of an epoch because of a signal."""
    has_drill = False
    """As in ``Metadata``."""
    trace = ""
    """The value of ``Metadata.trace``."""
    recorded_loss: tuple[int, float] | None = None
    """As in ``Metadata``."""
    verbatim: Collection[str] = ()
    """The names of the objects that the script has asked to save, whatever secrets they have."""
    setup = Setup({})
    """The settings that the script's setup code has made."""

    def __init__(
        self, given: Mapping[str, Any], position: Callable[[], PackedState], left_out: Collection[int] = ()
    ) -> None:
        self._position, self._left_out = position, left_out
        objects = dict(part for name, thing in given.items() for part in _parts_of(name, thing))
        _reshard(objects)
        # With a cycle of references, the models would outlive the script's variables.
        own = weakref.proxy(self)
        hooks = Value(lambda: own._ddp.state_dict(), lambda saved: own._ddp.load_state_dict(saved))
        self.state = TrainingState({**objects, HOOKS: hooks}, given_by="track() got", left_out=left_out)
        optimizers = (thing for thing in tree_leaves(dict(given)) if isinstance(thing, torch.optim.Optimizer))
        self.gradients = Gradients(self.state, [thing for thing in optimizers if hasattr(thing, "optim")])
        self._ddp = DdpState(self.state)
        self.variables: Variables | None = None
        """The script's tracked variables; None until `keep_variables` is called."""
        self._flush_loggers = LoggerFlush(())
        self.census = Census()
        self.unchanged = UnchangedTensors(self.state)
        self.first_weights = FirstWeights(self.state, left_out, lambda entry, name: own.unchanged.has(entry, name))
        self.step_meter = StepMeter()
        self.epoch: Callable[[], Epoch[Any] | None] = lambda: None
        """Returns the loader whose batches are the steps."""
        self.origin: tuple[int | None, float] = (0, time.monotonic())
        """The step in ``Metadata.progress``, and the monotonic time from which its seconds count."""
        self.begins_epoch: Callable[[], bool] = bool
        """Returns whether the next step is the first of an epoch."""
        watch_loaders()
        note_secrets_of_job()
        self.whole = whole = {id(thing): thing for thing in (*given.values(), *objects.values()) if _is_whole(thing)}
        """Objects that the packed state covers completely, keyed by id. Variable tracking skips them."""
        self.has_whole: Callable[[object], bool] = lambda thing: id(thing) in whole
        self._of_torch = {HOOKS, *(name for name, thing in objects.items() if _has_torch_state(thing))}
        find_earlier_wrappers()
        self._described: dict[str, dict[str, Any]] = {
            "objects": {name: _kind_of(thing) for name, thing in objects.items()},
            "parameters": {name: list(parameter.shape) for name, parameter in self.state.named_parameters().items()},
            "models": {name: _for_export(model, objects, left_out) for name, model in self.state.models()},
        }
        self._as_json = json.dumps(self._described)
        self._pretrained = PretrainedModels(dict(self.state.models()))

    def begin_loop(self) -> None:
        """Picks up new DDP wrappers and checks for parameters replaced since ``track`` or the previous loop."""
        self._ddp.find_wrappers()
        _reshard(self.state.objects)
        self.state.flat.register_shards()
        for name, model in self.state.models():
            known = self.state.parameters[name]
            present = [key for key in map(id, model.parameters()) if key not in self._left_out]
            # The variables have the layers that were added since the first loop began.
            if present != list(map(id, known.values())) and (self.variables is None or self.state.is_sharded):
                raise RestartAbort(
                    f"{name} has other parameters than seamark.track() has seen: call track() after fully_shard(), and "
                    "after all other code that adds or replaces layers"
                )
        if self.variables:
            self.variables.begin_loop()

    def keep_variables(self, variables: Variables, start: LoopStart | None = None) -> None:
        """Adds the script's changed variables and the census to all later snapshots. Call it before the first update.

        ``start`` is needed if the loop has begun earlier.
        """
        self.census.begin(start or LoopStart(variables.baseline))
        state, self.variables = self.state, variables
        for _, loader in variables.baseline.things((DataLoader, Sampler)):
            note_first_orders(loader)
        self._flush_loggers = LoggerFlush(thing for _, thing in variables.baseline.things(object))
        # The script may have named a model without its wrapper.
        found = variables.baseline.things((nn.Module, torch.optim.Optimizer))
        state.megatron = megatron.MegatronModels([thing for _, thing in found])
        models = [model for _, model in state.models()]
        weights = [
            *state.all_parameters(),
            *(each for model in models for each in (*model.parameters(), *all_buffers(model))),
        ]
        variables.optimizers = {name: found for name, found in state.optimizers() if _has_torch_state(found)}
        plain = [optimizer.state for optimizer in variables.optimizers.values()]
        of_parameters = [entry for found in plain for entry in found.values()]
        variables.baseline.leave_out_attribute((layer for model in models for layer in model.modules()), "training")
        views = list(state.flat.views())
        for layer, name in views:
            variables.baseline.leave_out_attribute([layer], name)
        variables.baseline.leave_out({id(own_parameters(layer)) for layer, _ in views})
        variables.leave_to_state(weights, [*plain, *of_parameters, *tensors_in(of_parameters), *self.whole.values()])
        self.first_weights.note_aliases(variables.aliased_weights())
        self._leave_out_scalers()

    def _leave_out_scalers(self) -> None:
        """Excludes GradScaler internals from variable tracking.

        A scaler replaces its per-optimizer stage dict at each update, which leaves mid-step state in the old dict.
        """
        if self.variables:
            scalers = (thing for thing in self.whole.values() if isinstance(thing, torch.amp.GradScaler))
            self.variables.baseline.leave_out_contents(scalers)

    def after_step(self, updates_before: int) -> None:
        self.gradients.after_step(self.state.updated_optimizers(updates_before))

    def batches_left(self) -> int | None:
        return epoch.length - epoch.taken if (epoch := self.epoch()) and epoch.length >= epoch.taken else None

    @property
    def is_mid_step(self) -> bool:
        """Whether the step in progress has state that no snapshot would have."""
        if self.first_weights.puts_off_snapshot() or self.census.puts_off_snapshot():
            return True
        return self.is_cut_short or self.gradients.are_hidden or bool(self.state.scaler_stages())

    def before_snapshot(self) -> None:
        """Finalizes DDP's gradient buckets. Must be called on all ranks before each snapshot vote."""
        self._ddp.after_step()

    def packed(self) -> PackedState:
        self.state.settings.keep()
        packed = self.state.packed(is_committed=False) | self._pretrained.packed()
        return packed | entries(
            gradients=self.gradients.packed(),
            buckets=self._ddp.buckets(),
            gathering_hooks=self.state.megatron.packed(),
            objects=self._as_json,
        )

    def for_snapshot(self) -> PackedState:
        self.census.wait_for_work()
        generators = own_rank(), world_size(), get_random_numbers()
        self._flush_loggers()
        packed = self.packed()
        if self.variables:
            others = [packed[name] for name in self.state.names_of_states() if name not in self._of_torch]
            packed |= self.variables.packed(lambda: tensors_in(others))
        if positions := endless.positions():
            packed |= entries(endless_passes=positions)
        packed |= entries(generators=generators, workers=running_workers(), failures=tuple(self.failures))
        packed |= entries(pacing=self.pacing, longest_pause=PAUSES.longest, trace=self.trace)
        first_step, began_at = self.origin
        packed |= entries(progress=(first_step, time.monotonic() - began_at))
        if self.setup.described:
            packed |= entries(setup=self.setup.described)
        if self.recorded_loss:
            packed |= entries(recorded_loss=self.recorded_loss)
        if self.step_meter.latest:
            packed |= entries(step_size=tuple(self.step_meter.latest))
        if self.concession:
            packed |= entries(concession=self.concession)
        packed |= self.first_weights.packed()
        if self.begins_epoch():
            packed |= entries(begins_epoch=True)
        if self.has_drill:
            packed |= entries(has_drill=True)
        packed = self.unchanged.left_out_of(packed) | self._position()
        if self.variables:
            self.census.take(self.variables.take_for_census(), self.epoch())
        return without_secrets(packed, but=self.verbatim)

    def check_fit(self, saved: Mapping[str, Any], where: str) -> None:
        """Raises `RestartAbort` if a saved state does not match the tracked objects. Must be called on all ranks."""
        for difference in filter(None, gather(next(self._differences(saved), ""))):
            raise does_not_fit(where, difference)

    def load(self, saved: Mapping[str, Any], where: str) -> None:
        """Loads a packed state without keeping references to its tensors. Must be called on all ranks."""
        self._ddp.find_wrappers()
        self._before_load(saved)
        PAUSES.add_pause(metadata(saved).get("longest_pause", 0.0))
        expect_workers(metadata(saved).get("workers"))
        is_other_rank = metadata(saved).get("generators", ())[:2] != (own_rank(), world_size())
        if self.variables:
            self.variables.load(saved, lambda: self._load_objects(saved, where), is_other_rank=is_other_rank)
        else:
            self._load_objects(saved, where)
        endless.restore([] if is_other_rank else metadata(saved).get("endless_passes", []))
        # A state is of the start of a step, where a scaler has no stages, whatever the variables have restored.
        for stages in self.state.scaler_stages():
            stages.clear()
        self._leave_out_scalers()

    def _before_load(self, saved: Mapping[str, Any]) -> None:
        """Drops the whole weights that a forward pass has gathered, which would hide the loaded shards."""
        _reshard(self.state.objects)
        self.state.flat.free_whole_weights()
        self.state.megatron.before_load(metadata(saved).get("gathering_hooks", []))

    def not_restored(self, saved: Mapping[str, Any]) -> list[str]:
        """Right after `load`, captures the state again, and returns the names of the objects that differ."""
        now, state = self.packed(), self.state
        names = [*state.parameters, *(name + BUFFERS for name, _ in state.models()), *state.names_of_states()]
        # The pickles of equal tensors differ, because they contain addresses.
        names = [name for name in names if name in saved and not is_pickle(saved[name])]
        differing = [name for name in names if not is_restored(_wanted(saved[name]), now[name])]
        if differing:
            # The state of a timer changes by itself.
            again = self.packed()
            differing = [name for name in differing if is_restored(now[name], again[name])]
        return differing + (self.variables.not_restored(saved) if self.variables else [])

    def _load_objects(self, saved: Mapping[str, Any], where: str) -> None:
        self.state.settings.reset_flags()
        self._ddp.load_buckets(metadata(saved).get("buckets", []))
        try:
            self.state.load({HOOKS: [], **saved}, is_borrowed=True)
        except (KeyError, IndexError, RuntimeError, TypeError, ValueError) as error:
            name = getattr(error, "__notes__", ["a model"])[-1]
            raise does_not_fit(where, f"{name} refuses it ({type(error).__name__}: {error})") from error
        self.gradients.load(metadata(saved).get("gradients", {}))

    def preview(self, saved: Mapping[str, Any]) -> None:
        """Loads only the weights, buffers, dicts and lists, for the code that runs before the resumed loop."""
        self._before_load(saved)
        self.state.load_models(saved, {name: saved[name + BUFFERS] for name, _ in self.state.models()})
        for name, thing in self.state.objects.items():
            if isinstance(thing, dict | list) and (value := as_value(thing)):
                value.load_state_dict(self.state.on_devices(name, copied(saved[name]), saved))

    def begin_rerun(self, stretch: Stretch | None, later: Mapping[str, Any]) -> None:
        """Loads the weights that a stretch of code has used, before it runs again. Call it on all ranks."""
        self._before_load(later)
        self.first_weights.put_back(stretch, later)

    def moment(self) -> dict[str, Any]:
        """Copies the small state that the code between two loops needs when it runs again after a fault."""
        self.state.settings.keep()
        return {
            "rank": own_rank(),
            "generators": get_random_numbers(),
            "objects": self._small(),
            "flags": self.state.settings.changed_flags(),
            "workers": workers_in_brief(),
            "endless passes": endless.positions(),
            "variables": self.variables and to_bytes(self.variables.small()),
        }

    def go_back(self, moment: Mapping[str, Any], later: Mapping[str, Any]) -> None:
        """Restores the result of `moment`, after `preview`. Variables too large for it come from ``later``."""
        self._load_small(moment["objects"])
        self.state.settings.set_flags(moment["flags"])
        expect_workers(moment["workers"])
        if moment["rank"] == own_rank():
            if self.variables and moment["variables"]:
                self.variables.go_back(from_bytes(moment["variables"]), later)
            endless.restore(moment["endless passes"])
            put_back_random_numbers(moment["generators"])

    def _small(self) -> dict[str, Any]:
        """Copies of the small objects, and of the optimizers' settings."""
        found, paths = {}, {}
        for name, thing in self._small_objects().items():
            state = to_builtin(thing.state_dict())
            if sum(leaf.nbytes for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)) <= SMALL:
                found[name], paths[name] = copied(state), on_gpu(state)
        return found | entries(on_a_GPU=paths)

    def _load_small(self, saved: Mapping[str, Any]) -> None:
        for name, thing in self._small_objects().items():
            # The script may have added a group to an optimizer, and the whole state is loaded later in any case.
            with contextlib.suppress(KeyError, ValueError):
                state = self.state.on_devices(name, copied(saved[name]), saved)
                thing.load_state_dict(from_builtin(state, thing.state_dict()))

    def _small_objects(self) -> dict[str, Any]:
        return {
            name: _settings_of(thing) if isinstance(thing, torch.optim.Optimizer) else as_value(thing) or thing
            for name, thing in self.state.objects.items()
            if name != HOOKS and not isinstance(thing, nn.Module)
        }

    def _differences(self, saved: Mapping[str, Any]) -> Iterator[str]:
        now = self._described
        # call.live() saves no such description.
        before = json.loads(metadata(saved).get("objects", self._as_json))
        for name, kind in now["objects"].items():
            if name not in saved:
                yield f"it has no {name}"
            elif before["objects"].get(name, kind) != kind:
                yield f"{name} was of the class {before['objects'][name]}, and is of the class {kind} now"
        yield from (
            f"it has {name}, which the script does not have" for name in before["objects"] if name not in now["objects"]
        )
        yield from (
            f"it has {name}, which is missing now" for name in before["parameters"] if name not in now["parameters"]
        )
        for owner, parameters in self.state.parameters.items():
            for key, parameter in parameters.items():
                # Any further parts of a wrapper may be optional.
                suffix, part = next(iter(parts_of(parameter).items()))
                name, found = f"{owner}.{key}", saved.get(owner, {}).get(key + suffix)
                if found is None:
                    yield f"it has no {name}{suffix}"
                elif (shape := before["parameters"].get(name)) != list(parameter.shape):
                    yield f"{name} had the shape {shape}, and has {list(parameter.shape)} now"
                elif found.shape != part.shape:
                    yield f"a rank had {list(found.shape)} of {name}, and has {list(part.shape)} now"


def unsavable(state: Mapping[str, Any]) -> str:
    """Describes the first value in a packed state that is not a tensor or plain data; empty if there is none."""
    try:
        for name, value in state.items():
            pack({name: value})
    except TypeError as error:
        return str(error).replace("send ", "keep ")
    return ""


def does_not_fit(where: str, difference: str) -> RestartAbort:
    """Returns the error for a saved state that does not match the script's objects."""
    return RunRefused(
        f"the saved state in {where} does not fit this script: {difference}. Continue with the script that has saved "
        "it, or start again in another directory"
    )


def _for_export(model: nn.Module, objects: Mapping[str, Any], left_out: Collection[int]) -> dict[str, Any]:
    """How the model's ``state_dict`` differs from its saved parameters and buffers."""
    tensors = [*model.named_parameters(remove_duplicate=False), *nn.Module.named_buffers(model, remove_duplicate=False)]
    first, layers = (
        {id(tensor): name for name, tensor in reversed(tensors)},
        list(model.named_modules(remove_duplicate=False)),
    )
    optimizers = {name: thing for name, thing in objects.items() if isinstance(thing, torch.optim.Optimizer)}
    return {
        "tied": {name: first[id(tensor)] for name, tensor in tensors if first[id(tensor)] != name},
        "temporary": sorted(
            f"{path}.{key}".lstrip(".") for path, layer in layers for key in non_persistent_buffers(layer)
        ),
        "wrappers": [path for path, layer in layers if isinstance(layer, DistributedDataParallel | nn.DataParallel)],
        "quantized": {name: tensor.requires_grad for name, tensor in tensors if list(parts_of(tensor)) != [""]},
        "left out": sum(key in left_out for key in first),
        "partitions": [name for name, thing in optimizers.items() if vars(thing).get("partitioned_model") is model],
        "sharded buffers": any(map(is_sharded, all_buffers(model))),
        "flattened": not FlatParameters([model]).have_original_shapes,
    }


def _wanted(saved: Any) -> Any:
    """Returns an object's saved state without the trainer's attributes that the restore has left out and named."""
    if not SUSPECTS.lost or not isinstance(saved, dict):
        return saved
    return {key: value for key, value in saved.items() if key not in SUSPECTS.lost}


def _has_torch_state(thing: object) -> bool:
    """Whether ``thing`` is an optimizer whose ``state_dict`` is known to have all of its ``state``."""
    method = getattr(type(thing), "state_dict", None)
    return getattr(method, "__module__", None) in ("torch.optim.optimizer", "bitsandbytes.optim.optimizer")


def _is_whole(thing: Any) -> bool:
    is_of_torch = type(thing).__module__.startswith("torch.") and isinstance(thing, LRScheduler | torch.amp.GradScaler)
    is_plain = as_value(thing) is not None and not any(hasattr(leaf, "state_dict") for leaf in tree_leaves(thing))
    return is_of_torch or is_plain or isinstance(thing, torch.Tensor)


def _kind_of(thing: object) -> str:
    """Returns the class name of an optimizer or LR scheduler, and otherwise an empty string.

    A different class would load their state without an error but compute different results.
    """
    return type(thing).__name__ if isinstance(thing, torch.optim.Optimizer | LRScheduler) else ""


def _parts_of(name: str, thing: Any) -> Iterator[tuple[str, Any]]:
    """Unwraps ``thing``, and yields the named objects that actually hold its state."""
    thing, kind = unprepared(thing), type(thing).__name__
    items = thing.items() if isinstance(thing, dict) else enumerate(thing) if isinstance(thing, list | tuple) else ()
    members = {f"{name}[{key!r}]": member for key, member in items}
    if thing is None or is_hook_state(thing):
        return
    if isinstance(thing, DataLoader):
        raise TypeError(f"track() got {name!r}, a loader: give it to state.epoch() or state.data() instead")
    if members and all(hasattr(member, "state_dict") for member in members.values()):
        for key, member in members.items():
            yield from _parts_of(key, member)
    elif isinstance(thing, DistributedDataParallel):
        yield name, thing.module
    elif kind == "ZeroRedundancyOptimizer":
        # Its own state_dict() would collect the states of all ranks. A schedule changes the outer settings.
        if not hasattr(thing, "optim"):
            raise TypeError(f"track() got {name!r} with overlap_with_ddp=True, which is not supported: leave that out")
        yield from ((name, thing.optim), (f"{name} settings", _settings_of(thing)))
    elif megatron.holds_optimizers(thing):
        yield from megatron.parts_of(name, thing).items()
    elif kind == "Accelerator":
        yield name, Value(lambda: thing.step, lambda step: setattr(thing, "step", step))
        yield from _parts_of(f"{name}.scaler", thing.scaler)
    elif kind == "PostLocalSGDOptimizer":
        steps = Value(lambda: thing.averager.step, lambda step: setattr(thing.averager, "step", step))
        yield from ((name, thing.optim), (f"{name} averager", steps))
    elif is_wrapper(thing):
        yield name, Value(lambda: parts_of(thing), lambda saved: load_parts(thing, saved))
    elif isinstance(thing, torch.Tensor):
        yield name, Value(lambda: local(thing), lambda saved: local(thing).copy_(saved))
    else:
        yield name, thing


def _settings_of(optimizer: Any) -> Value:
    def load(saved: list[dict[str, Any]]) -> None:
        for group, settings in zip(optimizer.param_groups, saved, strict=True):
            group.update(settings)

    def settings() -> list[dict[str, Any]]:
        return [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]

    return Value(settings, load)


def _reshard(objects: Mapping[str, Any]) -> None:
    """Reshards FSDP2 modules, which still hold full parameters after a forward pass without a backward pass."""
    for model in (thing for thing in objects.values() if isinstance(thing, nn.Module)):
        for module in model.modules():
            if any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__):
                module.reshard()
