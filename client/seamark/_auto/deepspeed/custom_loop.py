"""Adapts the DeepSpeed engines of a custom loop: provides their state, and reports the updates that they skip.

All other updates call a torch optimizer inside the engine, which Seamark's optimizer hook sees. Without ZeRO, the
engine's model and that optimizer are saved like any others. With ZeRO, `Partitions` takes the optimizer's place. The
engine's LR scheduler and loader are saved with the script's variables.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from seamark._auto.adapters.attaching import Unsupported, refuse, suspect_untested
from seamark._auto.deepspeed import engine as deepspeed_engine
from seamark._auto.deepspeed.engine import Partitions, powers_of
from seamark._base.patching import after_call, patch
from seamark._state.schema import PackedState
from seamark._state.stateful import Value
from seamark._state.tracked_state import TrackedState
from seamark._worker.errors.hook_errors import tell_unprotected

INTERNAL_MODULES = tuple(
    f"deepspeed.{name}"
    for name in ("monitor", "profiling", "runtime.bf16_optimizer", "runtime.checkpoint_engine", "runtime.zero", "utils")
)
"""The modules whose objects are saved through `Partitions`, or belong to the process."""
SHARDS = "weights that ZeRO 3 shards but does not train"
MOST_REFUSED_SNAPSHOTS = 200
"""The number of consecutive checks that find accumulated gradients, after which the user is warned."""
ACCUMULATED = (
    "averaged_gradients",
    "all_grad_tensors",
    "_offload_accumulated_param_ids",
    "_offload_partition_only_param_ids",
    "_offload_unpublished_param_ids",
    "_offload_grad_written_ids",
)
"""The containers in which a ZeRO optimizer may keep gradients between updates. Each release and stage has some."""

_has_gradients: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
"""For each engine of this process, whether it has run a backward pass since its last update."""


def watch_engines(report_skipped_update: Callable[[Any], object]) -> None:
    """Patches DeepSpeed's engine. Call it when the script has imported DeepSpeed.

    Args:
        report_skipped_update: gets the torch optimizer inside an engine that has skipped its step after an overflow.
    """
    kind = sys.modules["deepspeed"].DeepSpeedEngine
    # An engine with an epilogue may also run it after a plain ``loss.backward()``.
    backward = "_backward_epilogue" if hasattr(kind, "_backward_epilogue") else "backward"
    finish_backward = getattr(kind, backward, None)
    update = getattr(kind, "_take_model_step", None)
    if finish_backward is None or update is None:
        return  # `Engines.state` refuses this release

    def register(engine: Any) -> None:
        _has_gradients[engine] = False
        powers_of(getattr(engine, "basic_optimizer", None))

    def finish_backward_and_mark(engine: Any, *arguments: Any, **named: Any) -> Any:
        _has_gradients[engine] = True
        return finish_backward(engine, *arguments, **named)

    def update_and_report(engine: Any, *arguments: Any, **named: Any) -> Any:
        result = update(engine, *arguments, **named)
        _has_gradients[engine] = False
        if getattr(engine.optimizer, "overflow", False):
            report_skipped_update(engine.basic_optimizer)
        return result

    after_call(kind, "__init__", register)
    patch(kind, backward, finish_backward_and_mark)
    patch(kind, "_take_model_step", update_and_report)


def engine_of(optimizer: object) -> Any:
    """Returns the engine that steps ``optimizer``, or None."""
    for engine in _has_gradients:
        if engine.basic_optimizer is optimizer:
            return engine
    return None


def loader_parts() -> dict[str, Any]:
    """Returns the sampler and the dataset of the newest engine's loader, by name, to track them as variables.

    That loader is an iterator, and the search for variables does not look inside iterators.
    """
    loaders = [engine.training_dataloader for engine in _has_gradients if engine.training_dataloader is not None]
    parts = ("data_sampler", "dataset") if loaders else ()
    return {f"training_dataloader.{name}": getattr(loaders[-1], name, None) for name in parts}


def internals() -> Callable[[Any], bool]:
    """Returns a test for the objects inside engines that must not be tracked as variables of the script."""
    ids = set[int]()
    for engine in _has_gradients:
        # Without ZeRO, these are the memory of the model's parameters.
        ids.update(map(id, getattr(engine.optimizer, "fp16_groups_flat", ())))
        if _has_partitions(engine):
            inner = engine.basic_optimizer
            ids.update(map(id, (inner.state, *(group["params"] for group in inner.param_groups))))
    return lambda thing: id(thing) in ids or str(type(thing).__module__).startswith(INTERNAL_MODULES)


class Engines:
    """The DeepSpeed engines among ``modules``, which are all modules of the script at the start of a loop, by name."""

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules = list(modules.values())
        self._engines: dict[str, Any] = {name: module for name, module in modules.items() if _is_engine(module)}

    def unwrapped(self, objects: Mapping[str, Any]) -> dict[str, Any]:
        """Returns ``objects`` with the model in place of each engine, and without wrappers of an engine's optimizer."""
        inner = list(filter(None, (getattr(engine, "basic_optimizer", None) for engine in self._engines.values())))

        def is_wrapper(thing: Any) -> bool:
            return isinstance(thing, torch.optim.Optimizer) and any(
                thing is not optimizer and thing.param_groups is optimizer.param_groups for optimizer in inner
            )

        return {
            name: thing.module if name in self._engines else thing
            for name, thing in objects.items()
            if not is_wrapper(thing)
        }

    def state(
        self, objects: Mapping[str, Any], position: Callable[[], PackedState], left_out: Collection[int]
    ) -> TrackedState | None:
        """Returns the state of a script with engines, or None if it has none. The arguments are `TrackedState`'s.

        Raises:
            Unsupported: an engine can't have snapshots.
        """
        if not self._engines:
            return None
        trained = {name: engine for name, engine in self._engines.items() if _check(engine)}
        objects, in_partitions = dict(objects), set[int]()
        for name, engine in trained.items():
            inner = engine.basic_optimizer
            inner_name = next((key for key, thing in objects.items() if thing is inner), f"{name} optimizer")
            objects |= {inner_name: inner, f"{name} counters": deepspeed_engine.counters_of(engine)}
            if _has_partitions(engine):
                own = set(map(id, deepspeed_engine.trained_weights(engine)))
                in_partitions |= own
                objects[inner_name] = Partitions(engine, set(map(id, engine.module.parameters())) - own)
                objects[f"{name} scaler"] = getattr(engine.optimizer, "torch_autocast_gradscaler", None)
            elif powers := powers_of(inner):
                objects[f"{name} powers of betas"] = _as_value(powers)
            suspect_untested(deepspeed_engine.untested(engine))
        weights = (weight for module in self._modules for weight in module.parameters())
        sharded = {id(each): each for each in weights if hasattr(each, "ds_tensor") and id(each) not in in_partitions}
        # These come first, because loading the partitions gathers the weights that ZeRO 3 keeps whole.
        first = {SHARDS: self._shards(list(sharded.values()))} if sharded else {}
        left_out = {*left_out, *in_partitions, *sharded}
        return _StateWithEngines(list(trained.values()), first | objects, position, left_out)

    def _shards(self, weights: list[Any]) -> Value:
        """Returns this rank's ZeRO 3 shards of untrained weights, such as those of a reference model or an EMA."""
        engines = [engine for engine in self._engines.values() if engine.zero_optimization_stage() == 3]

        def shards() -> list[torch.Tensor]:
            return [deepspeed_engine.without_padding(weight).detach() for weight in weights]

        def load(saved: list[torch.Tensor]) -> None:
            for engine in engines:
                engine.empty_partition_cache()
            deepspeed_engine.fill(shards(), saved)

        return Value(shards, load)


class _StateWithEngines(TrackedState):
    """A `TrackedState` that knows of the gradients and the weights inside ``engines``."""

    def __init__(self, engines: list[Any], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._engines, self._refused_snapshots = engines, 0
        self._partitions = {name: found for name, found in self.state.optimizers() if isinstance(found, Partitions)}

    @property
    def is_mid_step(self) -> bool:
        has_gradients = any(map(_has_gradients.get, self._engines))
        self._refused_snapshots = self._refused_snapshots + 1 if has_gradients else 0
        if self._refused_snapshots == MOST_REFUSED_SNAPSHOTS:
            tell_unprotected(
                "a DeepSpeed engine has accumulated gradients at the start of each iteration, which a snapshot can't "
                "contain. To get snapshots, end some iterations with an update of all engines"
            )
        return has_gradients or super().is_mid_step

    def preview(self, saved: Mapping[str, Any]) -> None:
        super().preview(saved)
        if SHARDS in saved:
            self.state.objects[SHARDS].load_state_dict(saved[SHARDS])
        for name, partitions in self._partitions.items():
            partitions.load_weights(saved[name])

    def load(self, saved: Mapping[str, Any], where: str) -> None:
        # On its way to the saved loop, a restarted script repeats the last iteration of the loops before it.
        for engine in filter(_has_gradients.get, self._engines):
            _discard_gradients(engine)
        super().load(saved, where)

    def _differences(self, saved: Mapping[str, Any]) -> Iterator[str]:
        yield from super()._differences(saved)
        yield from filter(None, (found.difference(saved[name]) for name, found in self._partitions.items()))


def _check(engine: Any) -> bool:
    """Returns whether ``engine`` has an optimizer. Raises `Unsupported` if it can't have snapshots."""
    kind = next(base for base in type(engine).__mro__ if base.__module__.startswith("deepspeed."))
    if kind.__name__ != "DeepSpeedEngine":
        raise Unsupported(f"it uses DeepSpeed's {kind.__name__}")
    if engine not in _has_gradients:
        raise Unsupported(f"Seamark does not support {deepspeed_engine.name_of(engine)}")
    if engine.basic_optimizer is None:
        if (offload := engine.zero_offload_param()) and offload.device == "nvme":
            raise Unsupported("DeepSpeed offloads to NVMe: offload to the cpu")
        return False
    refuse(deepspeed_engine.why_not(engine))
    return True


def _is_engine(module: nn.Module) -> bool:
    return isinstance(module, getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ()))


def _has_partitions(engine: Any) -> bool:
    return engine.basic_optimizer is not None and bool(engine.zero_optimization_stage())


def _as_value(powers: deepspeed_engine.PowersOfBetas) -> Value:
    return Value(lambda: powers.course, lambda course: powers.repeat(*course))


def _discard_gradients(engine: Any) -> None:
    """Drops the gradients that ``engine`` has accumulated. ``zero_grad`` leaves most of those of ZeRO 1 and 2."""
    zero, _has_gradients[engine] = engine.optimizer, False
    zero.zero_grad()
    if type(zero).__name__ == "DeepSpeedZeroOptimizer":
        zero.micro_step_id = -1
        if zero.cpu_offload:
            zero.reset_cpu_buffers()
    for name in ACCUMULATED:
        getattr(zero, name, {}).clear()
