"""Saves the Megatron-Core state outside of modules and variables. Only this module uses Megatron's names.

Megatron's optimizers wrap torch optimizers whose parameters are the master weights, so these are saved like any other
optimizer. Checksums show which ranks have different tensors. A new process keeps the buffers of its own Megatron
DistributedDataParallel.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.stateful import Value
from seamark._worker.errors.suspects import SUSPECTS

TESTED = (0, 16)
DATA_PARALLEL = "megatron.core.distributed."
"""The package of Megatron's data-parallel model wrappers and their buffers."""
WHOLE_OPTIMIZERS = {"ChainedOptimizer", "Float16OptimizerWithFloat16Params", "FP32Optimizer"}
"""Megatron optimizers that are saved through their own ``state_dict``, which is complete."""
UNTESTED_MODULES = {
    "transformer_engine": "Transformer Engine",
    "apex": "Apex",
    "megatron.core.optimizer.cpu_offloading": "an optimizer on the CPU",
    "emerging_optimizers": "Muon",
}
"""Names of untested features, keyed by the Python module that defines their layer or optimizer classes."""
UNTESTED_LOOPS = {"megatron.training": "the loop of Megatron-LM", "megatron.bridge": "Megatron Bridge"}
UNTESTED_SETTINGS = {
    "fp8": "FP8",
    "fp4": "FP4",
    "cuda_graph_impl": "CUDA graphs",
    "context_parallel_size": "context parallelism",
}


def is_from(thing: object, package: str = "megatron.") -> bool:
    """Whether the class of ``thing``, or one of its bases, is defined in ``package``."""
    return any(str(kind.__module__).startswith(package) for kind in type(thing).__mro__)


# --- optimizers and schedules ------------------------------------------------------------------------------


def holds_optimizers(thing: object) -> bool:
    """Whether ``thing`` is a Megatron optimizer or LR scheduler."""
    is_of_megatron = is_from(thing) and not isinstance(thing, nn.Module | torch.optim.Optimizer)
    return is_of_megatron and hasattr(thing, "state_dict") and (_is_optimizer(thing) or hasattr(thing, "optimizer"))


def parts_of(name: str, thing: Any) -> dict[str, Any]:
    """Returns the objects to snapshot for a Megatron optimizer or LR scheduler, by name.

    The rest of its state, such as the loss scale, is saved with the script's variables.
    """
    if not _is_optimizer(thing):
        # The schedule's own load would add the saved steps to those that it has.
        return {name: Value(thing.state_dict, vars(thing).update)}
    found = [thing]
    for outer in filter(holds_optimizers, found):
        members = (each for value in vars(outer).values() for each in (value if type(value) is list else [value]))
        found.extend(each for each in members if _is_optimizer(each) and each not in found)
    plain = [each for each in found if isinstance(each, torch.optim.Optimizer)]
    if {type(each).__name__ for each in found if each not in plain} <= WHOLE_OPTIMIZERS:
        return {name: thing}
    return {f"{name}[{number}]" if number else name: each for number, each in enumerate(plain)}


def _is_optimizer(thing: object) -> bool:
    return hasattr(type(thing), "zero_grad") and not isinstance(thing, nn.Module)


# --- the tracker of random numbers -------------------------------------------------------------------------


def get_tracker() -> dict[str, bytes]:
    """Returns the states of Megatron's RNG tracker, used for dropout in tensor-parallel layers.

    The result is empty if they can't be read, which `unknown` reports.
    """
    try:
        return _tracker_as_bytes()
    except Exception:
        return {}


def set_tracker(saved: Mapping[str, bytes]) -> None:
    """Restores Megatron's RNG tracker. Generators are updated in place because a CUDA graph may hold them."""
    states = _tracker() if get_tracker() else {}
    for name, data in saved.items() if states else ():
        state = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        if isinstance(states.get(name), torch.Generator):
            states[name].set_state(state)
        else:
            states[name] = state


def _tracker() -> dict[str, Any]:
    # get_cuda_rng_tracker() would make one, in the place of the kind that the script is about to ask for.
    if "megatron.core" in sys.modules:
        with contextlib.suppress(AssertionError):
            states: dict[str, Any] = sys.modules["megatron.core"].tensor_parallel.random.get_all_rng_states()
            return states
    return {}


def _tracker_as_bytes() -> dict[str, bytes]:
    return {
        name: (state.get_state() if isinstance(state, torch.Generator) else state).numpy().tobytes()
        for name, state in _tracker().items()
    }


# --- the models --------------------------------------------------------------------------------------------


def unknown(modules: Iterable[nn.Module]) -> str:
    """Describes a Megatron-Core API that Seamark needs for ``modules`` but can't find.

    Returns an empty string if nothing is missing or the modules are not Megatron's.
    """
    own = list(filter(is_from, modules))
    try:
        if own:
            _tracker_as_bytes()
        for wrapper in own:
            if is_from(wrapper, DATA_PARALLEL):
                _LateGather(wrapper)
    except Exception as error:
        return _problem(error)
    return ""


class _LateGather:
    """Handles the deferred weight all-gather of Megatron's ``overlap_param_gather``.

    An update writes only this rank's shard of the weights, and hooks in the next forward pass gather the rest. A
    snapshot therefore holds stale values for the other shards, and needs no collective.
    """

    def __init__(self, wrapper: Any) -> None:
        # All names are looked up now, so that the user hears of a missing one at the start.
        self._groups = [*wrapper.bucket_groups, *wrapper.expert_parallel_bucket_groups]
        self._enable, self._disable = wrapper.enable_forward_pre_hook, wrapper.disable_forward_pre_hook
        self.hooks = wrapper.remove_forward_pre_hook_handles
        self.is_used = bool(wrapper.ddp_config.overlap_param_gather)
        _ = [(group.param_gather_handle, group.param_gather_dispatched) for group in self._groups]

    def wait(self) -> None:
        """Makes the current stream wait for the all-gathers in flight."""
        for group in self._groups:
            if group.param_gather_handle is not None:
                group.param_gather_handle.wait()

    def begin_again(self, *, has_hooks: bool) -> None:
        """Makes the next forward pass all-gather the weights, even if an evaluation before the loop just did."""
        self.wait()
        for group in self._groups:
            group.param_gather_handle, group.param_gather_dispatched = None, False
        # Megatron-LM and its copies turn the hooks on only after their first step.
        if has_hooks and not self.hooks:
            self._enable()
        elif self.hooks and not has_hooks:
            self._disable(False)


class MegatronModels:
    """The Megatron-Core models of one run, empty by default. Unknown parts become obstacles.

    Args:
        things: the modules and the optimizers of torch that the script's variables lead to.
    """

    def __init__(self, things: Sequence[Any] = ()) -> None:
        own = [thing for thing in things if isinstance(thing, nn.Module) and is_from(thing)]
        wrappers = [module for module in own if is_from(module, DATA_PARALLEL)]
        self._is_waiting = is_waiting = [False]
        weights = [weight for wrapper in wrappers for weight in wrapper.parameters() if weight.requires_grad]
        for weight in weights:
            weight.register_post_accumulate_grad_hook(lambda _: is_waiting.__setitem__(0, True))
        for optimizer in (thing for thing in things if weights and isinstance(thing, torch.optim.Optimizer)):
            optimizer.register_step_post_hook(lambda *_: is_waiting.__setitem__(0, False))
        self._gathers: list[_LateGather] = []
        if problem := unknown(own):
            _note_obstacle(problem)
        elif own:
            self._gathers = [gather for gather in map(_LateGather, wrappers) if gather.is_used]
            SUSPECTS.add_untested(_untested(things))

    @property
    def hide_gradients(self) -> bool:
        """Whether Megatron's gradient buffers hold gradients that no optimizer step has used yet."""
        return self._is_waiting[0]

    def packed(self) -> list[bool]:
        """The value of ``Metadata.gathering_hooks``. Call it before the weights are copied."""
        with _guarded():
            for gather in self._gathers:
                gather.wait()
        return [bool(gather.hooks) for gather in self._gathers]

    def before_load(self, packed: Sequence[bool]) -> None:
        """Resets the all-gathers and restores ``Metadata.gathering_hooks``. Call it before loading the weights."""
        with _guarded():
            for number, gather in enumerate(self._gathers):
                gather.begin_again(has_hooks=packed[number] if number < len(packed) else bool(gather.hooks))


@contextlib.contextmanager
def _guarded() -> Iterator[None]:
    """Turns an AttributeError or TypeError into an obstacle, since Megatron's attributes may change."""
    try:
        yield
    except (AttributeError, TypeError) as error:
        _note_obstacle(_problem(error))


def _note_obstacle(problem: str) -> None:
    note_obstacle(Obstacle(f"some state, because {problem}", Rung.REPLAY, is_certain=False))


def _problem(error: Exception) -> str:
    return f"Seamark does not know a part of Megatron-Core {_version()} ({error})"


def _untested(things: Sequence[Any]) -> Iterator[str]:
    if tuple(map(int, re.findall(r"\d+", _version())[:2])) != TESTED:
        yield f"Megatron-Core {_version()}"
    kinds = {type(thing): thing for thing in things}.values()
    yield from (what for name, what in UNTESTED_MODULES.items() if any(is_from(thing, name) for thing in kinds))
    yield from (what for name, what in UNTESTED_LOOPS.items() if name in sys.modules)
    configs = [vars(thing).get("config") for thing in kinds if is_from(thing)]
    for name, what in UNTESTED_SETTINGS.items():
        if any(getattr(config, name, None) not in (None, 1, "none") for config in configs):
            yield what


def _version() -> str:
    return str(getattr(sys.modules.get("megatron.core"), "__version__", "without a version"))
