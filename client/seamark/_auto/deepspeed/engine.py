"""The state of a DeepSpeed engine with ZeRO 1, 2 or 3.

Each rank keeps its own partitions of the weights, of their master copies and of the optimizer's state, so a snapshot
needs no collective. Only the same number of ranks can continue from it.
"""

from __future__ import annotations

import functools
import json
import sys
import weakref
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from seamark._auto.adapters.attaching import Unsupported, major_minor, missing_name, refuse
from seamark._auto.adapters.attributes import AttributeState, Holder
from seamark._base.patching import patch
from seamark._state.schema import FlatPiece
from seamark._state.stateful import Value
from seamark._torch.tensors import on_gpu, to_gpu

OLDEST, NEWEST = (0, 16), (0, 20)
"""The oldest and newest tested versions of DeepSpeed. Any other is protected too, if its engine has what is needed."""


class _Names(NamedTuple):
    """The attribute names of the lists in a ZeRO optimizer that have one entry per flattened parameter group."""

    weights: str
    partitions: str
    masters: str


NAMES = {
    "DeepSpeedZeroOptimizer": _Names(
        "bit16_groups", "parallel_partitioned_bit16_groups", "single_partition_of_fp32_groups"
    ),
    "BF16_Optimizer": _Names("bf16_groups", "bf16_partitioned_groups", "fp32_groups_flat_partition"),
    "DeepSpeedZeroOptimizer_Stage3": _Names(
        "fp16_groups", "fp16_partitioned_groups_flat", "fp32_partitioned_groups_flat"
    ),
}
"""The attribute names for each supported ZeRO optimizer class. Subclasses, such as ZenFlow's, have additional state."""
COUNTERS = {
    "engine": ("global_steps", "global_samples", "micro_steps", "skipped_steps", "_global_grad_norm"),
    "optimizer": ("overflow", "_global_grad_norm"),
    "scaler": ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis"),
    "schedule": ("_last_lr",),
}
"""The counters to save, by owner.

They include the gradient norm and the learning rate, because a skipped step logs the previous step's values.
"""


class EngineState(NamedTuple):
    """The state of a DeepSpeed engine, as arguments for ``TrainerAdapter.begin``."""

    objects: dict[str, Any]
    frozen: list[torch.Tensor]
    left_out: set[int]


def state_of(
    engine: Any, schedule: Any, holders: Mapping[str, Holder], frozen: Collection[torch.Tensor]
) -> EngineState:
    """Collects the objects to snapshot for a DeepSpeed engine.

    Args:
        engine: the engine, which is about to train.
        schedule: the trainer's LR scheduler, used if the engine has none.
        holders, frozen: the values that ``TrainerAdapter.begin`` would get without DeepSpeed.

    Raises:
        Unsupported: see `why_not`.
    """
    if not engine.zero_optimization_stage():
        raise Unsupported("it uses DeepSpeed without ZeRO: set its stage to 1, 2 or 3")
    refuse(why_not(engine))
    partitions = Partitions(engine, set(map(id, frozen)))
    own_frozen = [part for part in map(without_padding, frozen) if part.numel()]
    objects = {
        "model": engine.module,
        "optimizer": partitions,
        "schedule": engine.lr_scheduler or schedule,
        "scaler": getattr(engine.optimizer, "torch_autocast_gradscaler", None),
        "engine": counters_of(engine),
    }
    left_out = set(map(id, (*engine.module.parameters(), *frozen)))
    for name, thing in AttributeState(holders, objects.values()).objects.items():
        weights = thing.parameters() if isinstance(thing, torch.nn.Module) else ()
        is_divided = any(hasattr(weight, "ds_tensor") and id(weight) not in left_out for weight in weights)
        if is_divided or getattr(thing, "param_groups", None) is engine.optimizer.param_groups:
            raise Unsupported(f"DeepSpeed has sharded {name} across the ranks, and a callback or the trainer holds it")
    return EngineState(objects, own_frozen, left_out)


def why_not(engine: Any) -> str:
    """Why this engine can't have snapshots; empty if it can."""
    zero, kind = engine.optimizer, type(engine.optimizer).__name__
    if engine.zero_optimization_stage() and kind not in NAMES:
        return f"Seamark can't save the state of DeepSpeed's {kind}"
    if missing := missing_name(engine, _needed(engine)):
        return f"Seamark does not support DeepSpeed {_version()}, whose engine has no {missing}"
    inner = type(engine.basic_optimizer).__name__
    offloads = [offload for offload in (engine.zero_offload_optimizer(), engine.zero_offload_param()) if offload]
    reasons = {
        "DeepSpeed offloads to NVMe: offload to the cpu": any(offload.device == "nvme" for offload in offloads),
        "DeepSpeed offloads a part of the optimizer: set its ratio to 1": hasattr(zero, "backup_optimizer"),
        "DeepSpeed keeps a part of Muon's state outside of the optimizer": "Muon" in inner and kind in NAMES,
        "on CPUs, DeepSpeed's FusedAdam hides a part of its state: set torch_adam to true": inner == "FusedAdam"
        and engine.device.type == "cpu",
        "DeepSpeed's data_efficiency has a state of its own": engine.data_efficiency_enabled(),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _needed(engine: Any) -> Iterator[str]:
    """Yields the engine attributes to check up front. Their absence would otherwise show only on resume, or never."""
    zero = engine.optimizer
    yield from ("basic_optimizer", *COUNTERS["engine"])
    if not engine.zero_optimization_stage():
        return
    yield from (f"optimizer.{name}" for name in NAMES[type(zero).__name__])
    if engine.zero_optimization_stage() < 3:
        yield "optimizer._hp_optimizer_states_linked"
    if getattr(zero, "dynamic_loss_scale", False):
        yield from (f"optimizer.loss_scaler.{name}" for name in COUNTERS["scaler"])


def name_of(engine: Any) -> str:
    """Returns the DeepSpeed version and the ZeRO stage, for display to the user."""
    return f"DeepSpeed {_version()} with ZeRO {int(engine.zero_optimization_stage())}"


def untested(engine: Any) -> dict[str, bool]:
    """Maps each untested DeepSpeed feature to whether ``engine`` uses it."""
    inner = type(engine.basic_optimizer)

    def setting(name: str) -> Any:
        # ``engine.config`` may be the path of a file, and a release without a feature lacks its method.
        return getattr(engine, name, bool)()

    is_quantized = any(setting(f"zero_quantized_{kind}") for kind in ("weights", "nontrainable_weights", "gradients"))
    return {
        "this version of DeepSpeed": not OLDEST <= major_minor(_version()) <= NEWEST,
        f"DeepSpeed's {inner.__name__}": inner.__module__.startswith("deepspeed.") and not _is_cpu_adam(inner),
        "ZeRO++": is_quantized or setting("zero_hpz_partition_size") > 1,
        "DeepSpeed's experts or tensor parallelism": engine.has_moe_layers or engine.mpu is not None,
        "DeepCompile": setting("is_deepcompile_enabled"),
    }


def around_updates(before: Callable[[Any], object], after: Callable[[Any], object]) -> None:
    """Patches DeepSpeed to call ``before`` and ``after`` around each update, with an optimizer-like `ZeRO` object.

    torch's optimizer hooks would see a separate step for each parameter group.
    """
    kind = sys.modules["deepspeed"].DeepSpeedEngine
    update = kind._take_model_step

    def surrounded(engine: Any, *arguments: Any, **named: Any) -> None:
        zero = engine.optimizer
        if type(zero).__name__ not in NAMES:
            update(engine, *arguments, **named)
            return
        is_stage_3 = engine.zero_optimization_stage() == 3
        if is_stage_3:
            # The update begins with this too. Which weights are still gathered depends on the age of the process.
            zero.checkpoint_event_prologue()
        masters = ZeRO([{"params": _lists(zero, "masters")}], zero.optimizer.state, ("_flos",) if is_stage_3 else ())
        before(masters)
        update(engine, *arguments, **named)
        after(masters)

    patch(kind, "_take_model_step", surrounded)


class ZeRO(NamedTuple):
    """A rank's master weights, and the optimizer's state for them. The user sees the name of this class."""

    param_groups: list[dict[str, Any]]
    state: Mapping[torch.Tensor, Any]
    unchecked: tuple[str, ...]
    """The name suffixes of values that are not compared, because the user is warned that a failure changes them."""


class _Partitions(Optimizer):  # type: ignore[misc] # torch is not checked
    """A proxy for a DeepSpeed engine's optimizer that saves this rank's shard of all non-frozen weights.

    Its groups have no parameters, because DeepSpeed manages their gradients. Each tensor is looked up when it is
    needed, because DeepSpeed replaces some when it loads a checkpoint.

    Attributes:
        partitioned_model: the model whose weights it has. An export finds them by the entry "pieces" of its state.
    """

    def __init__(self, engine: Any, frozen: Collection[int]) -> None:
        self._zero = zero = engine.optimizer
        self._inner = inner = zero.optimizer
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        self.register_step_pre_hook = inner.register_step_pre_hook
        self.register_step_post_hook = inner.register_step_post_hook
        # They are looked up now, so that a release without them is refused at the start.
        self._release = zero.checkpoint_event_prologue if self._is_stage_3 else lambda: None
        self._gather = zero.checkpoint_event_epilogue if self._is_stage_3 else zero.update_lp_params
        self._powers = powers_of(inner)
        trained = {id(weight) for weight in trained_weights(engine)}
        named = {name: weight for name, weight in engine.module.named_parameters() if id(weight) not in frozen}
        self._untrained = [weight for weight in named.values() if id(weight) not in trained]
        places = [
            (
                name,
                tuple(getattr(weight, "ds_shape", weight.shape)),
                id(weight) in trained and _own(weight).storage_offset(),
            )
            for name, weight in named.items()
        ]
        self._division = {
            "number of ranks": dist.get_world_size(),
            "stage": int(engine.zero_optimization_stage()),
            "optimizer": type(inner).__name__,
            "precision": str(self._weights()[0].dtype),
            "checksum of the names, shapes and order of the weights": zlib.crc32(repr(places).encode()),
        }
        self.partitioned_model = engine.module
        groups = [*_lists(zero, "weights"), *([weight] for weight in self._untrained)]
        indices = {id(weight): index for index, group in enumerate(groups) for weight in group}
        partitions = self._weights()
        pieces = {name: _piece_of(weight, partitions, indices[id(weight)]) for name, weight in named.items()}
        self._pieces = json.dumps(pieces)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [{**group, "params": []} for group in self._inner.param_groups]

    @property
    def state(self) -> dict[torch.Tensor, dict[str, Any]]:
        """All tensors that only an update changes. A GPU copies these during the next forward and backward pass."""
        entries = {master: {**self._inner.state.get(master, {}), " master": master} for master in self._masters()}
        return entries | {weight: {" weight": weight} for weight in self._weights()}

    def state_dict(self) -> dict[str, Any]:
        masters = self._masters()
        inner = {
            "groups": [{key: group[key] for key in group if key != "params"} for group in self._inner.param_groups],
            "entries": [self._inner.state.get(master, {}) for master in masters],
        }
        return {
            "division": self._division,
            "weights": self._weights(),
            "pieces": self._pieces,
            "masters": [master.detach() for master in masters],
            "inner": inner,
            "on a GPU": on_gpu(inner),
            "powers": self._powers and self._powers.course,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores this rank's weight shards, master weights and optimizer state. All ranks must call it."""
        if difference := self.difference(state):
            raise ValueError(difference)
        self.load_weights(state)
        self._load_inner(state["inner"], state["on a GPU"])
        if self._powers:
            self._powers.repeat(*state["powers"])

    def difference(self, state: Mapping[str, Any]) -> str:
        """Says how the partitions in ``state`` differ from the engine's; empty if they fit."""
        for name, now in self._division.items():
            if (before := state["division"][name]) != now:
                return f"DeepSpeed's {name} was {before}, and is {now} now"
        return ""

    def load_weights(self, state: Mapping[str, Any]) -> None:
        """Restores only this rank's weight shards and master weights. All ranks must call it."""
        self._release()
        masters = [master.detach() for master in self._masters()]
        fill(self._weights(), state["weights"])
        # ZeRO 1 and 2 gather the weights from their master copies, but a script may have changed only the weights.
        fill(masters, state["weights"][: len(masters)])
        self._gather()
        fill(masters, state["masters"])

    def _load_inner(self, saved: Mapping[str, Any], paths: list[str]) -> None:
        for master in self._masters():
            # A GPU may have no room for two of these.
            self._inner.state.get(master, {}).clear()
        saved = to_gpu(saved, paths, torch.device("cuda")) if paths else saved
        for group, settings in zip(self._inner.param_groups, saved["groups"], strict=True):
            group.update(settings)
        for master, entry in zip(self._masters(), saved["entries"], strict=True):
            self._inner.state[master].update(entry)
        # After its next step, DeepSpeed then gives each weight its views of the new state.
        self._zero._hp_optimizer_states_linked = False

    def _masters(self) -> list[torch.Tensor]:
        return _lists(self._zero, "masters")

    def _weights(self) -> list[torch.Tensor]:
        """The partition for each master copy, and then the weights that no optimizer has."""
        own = _lists(self._zero, "partitions")
        if not self._is_stage_3:
            groups = self._zero.real_dp_process_group
            own = [by_rank[dist.get_rank(group)] for by_rank, group in zip(own, groups, strict=True)]
        return [weight.detach() for weight in (*own, *map(_own, self._untrained))]


Partitions = _Partitions
"""Saved states contain the name of this class, so it has to keep that name."""


class PowersOfBetas:
    """Tracks and restores the powers of the betas that DeepSpeedCPUAdam accumulates step by step in C++.

    A restarted process would compute them with pow(), which is not bitwise identical.

    Attributes:
        course: the betas, and the first and the last step of their product.
    """

    def __init__(self, optimizer: Any) -> None:
        self._update = functools.partial(optimizer.ds_opt_adam.adam_update, optimizer.opt_id)
        # Not its state, which load_state_dict() replaces.
        self._optimizer = weakref.proxy(optimizer)
        self.course: tuple[list[float], int, int] = [], 1, 0
        optimizer.register_step_post_hook(self._follow)

    def repeat(self, betas: list[float], first: int, last: int) -> None:
        """Rebuilds the powers by replaying the steps from ``first`` to ``last`` on one-element tensors."""
        self.course = list(betas), first, last
        tensors = [torch.zeros(1, dtype=torch.float32, device="cpu") for _ in range(4)]
        # Step 0 makes the C++ object forget the steps that this process has made.
        steps = [0, *range(first, last + 1)] if betas else []
        if len(self._optimizer.state) > 1:
            # Each tensor has its own call, and up to DeepSpeed 0.18, one that repeats a step goes back to pow().
            steps += steps[-1:]
        for step in steps:
            self._update(step, 0.0, *betas, 1.0, 0.0, True, *tensors)

    def _follow(self, optimizer: Any, *_: Any) -> None:
        for group in optimizer.param_groups:
            for master in group["params"]:
                if master.grad is None:
                    continue
                betas, first, last = self.course
                step = optimizer.state.get(master, {}).get("step", 0)
                goes_on = betas == list(group["betas"]) and step in (last, last + 1)
                self.course = list(group["betas"]), first if goes_on else step, step


_POWERS: weakref.WeakKeyDictionary[Any, PowersOfBetas] = weakref.WeakKeyDictionary()


def powers_of(optimizer: Any) -> PowersOfBetas | None:
    """Returns the `PowersOfBetas` of a DeepSpeedCPUAdam, tracked from the first call on; None for other optimizers."""
    if not _is_cpu_adam(type(optimizer)):
        return None
    if optimizer not in _POWERS:
        _POWERS[optimizer] = PowersOfBetas(optimizer)
    return _POWERS[optimizer]


def trained_weights(engine: Any) -> list[torch.Tensor]:
    """Returns the parameters that the engine's ZeRO optimizer updates."""
    return [weight for group in _lists(engine.optimizer, "weights") for weight in group]


def counters_of(engine: Any) -> Value:
    """Returns the `COUNTERS` of ``engine`` as an object with a ``state_dict``."""

    def present() -> Iterator[tuple[str, Any, str]]:
        scaler = getattr(engine.optimizer, "loss_scaler", None)
        owners = {"engine": engine, "optimizer": engine.optimizer, "scaler": scaler, "schedule": engine.lr_scheduler}
        return ((f"{owner}.{name}", owners[owner], name) for owner, names in COUNTERS.items() for name in names)

    def load(saved: Mapping[str, Any]) -> None:
        for path, owner, name in present():
            if path in saved:
                setattr(owner, name, saved[path])

    return Value(lambda: {path: getattr(owner, name) for path, owner, name in present() if hasattr(owner, name)}, load)


def _lists(zero: Any, field: str) -> list[Any]:
    return list(getattr(zero, getattr(NAMES[type(zero).__name__], field)))


def _own(weight: Any) -> torch.Tensor:
    """Returns this rank's shard of ``weight``. Under ZeRO 3, the weight itself is empty or a gathered copy."""
    return getattr(weight, "ds_tensor", weight)


def without_padding(weight: Any) -> torch.Tensor:
    """Returns this rank's shard of ``weight`` without its padding, which may differ between processes."""
    if not hasattr(weight, "ds_tensor"):
        return weight
    begin = dist.get_rank(weight.ds_process_group) * weight.ds_tensor.numel()
    return weight.ds_tensor[: max(0, weight.ds_numel - begin)]


def _piece_of(weight: Any, partitions: list[torch.Tensor], index: int) -> FlatPiece:
    """Returns the part of ``weight`` that lies in this rank's partition with that index."""
    own = without_padding(weight)
    partition = partitions[index]
    shape = list(getattr(weight, "ds_shape", weight.shape))
    distance = (own.data_ptr() - partition.data_ptr()) // own.itemsize
    start = max(distance, 0)
    length = min(distance + own.numel(), partition.numel()) - start
    if length <= 0 or not own.is_contiguous():
        return FlatPiece(shape, index, 0, 0, 0)
    begin = dist.get_rank(weight.ds_process_group) * weight.ds_tensor.numel() if hasattr(weight, "ds_tensor") else 0
    return FlatPiece(shape, index, start, length, begin + start - distance)


def fill(tensors: list[torch.Tensor], values: list[torch.Tensor]) -> None:
    """Copies each value into its tensor."""
    for tensor, value in zip(tensors, values, strict=True):
        tensor.copy_(value)


def _is_cpu_adam(kind: type) -> bool:
    return any(base.__name__ == "DeepSpeedCPUAdam" for base in kind.__mro__)


def _version() -> str:
    return str(sys.modules["deepspeed"].__version__)
