"""Records the models, optimizers and variables that a script has when a loop starts, in case that loop trains."""

from __future__ import annotations

import time
import weakref
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from seamark._auto.adapters.attaching import Unsupported
from seamark._auto.adapters.experiments import describe
from seamark._auto.deepspeed import custom_loop as deepspeed
from seamark._auto.loops.iterators import ScriptIterators
from seamark._auto.run.script_run import ScriptRun
from seamark._base.allowance import Allowance
from seamark._state import megatron
from seamark._state.census.census import LoopStart
from seamark._state.changes import Setup
from seamark._state.settings import Settings
from seamark._state.tracked_state import TrackedState, unsavable
from seamark._state.unchanged import UnchangedTensors, sample_frozen
from seamark._state.variables.baseline import Baseline, shown
from seamark._state.variables.kinds import attributes_of
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables
from seamark._state.withheld import is_secret_variable, note_secrets_of_setup
from seamark._torch.modules import all_buffers
from seamark._worker.stops import script_handlers

_READING = Allowance(0.005, 1.0, time.monotonic())
"""The time for reading all data at the start of loops that show no sign of training."""


class Start:
    """The script's models, optimizers and variables at the start of a loop.

    Attributes:
        at: when the script has entered the loop.
        objects: the models, optimizers and gradient scalers, by their names in the script.
        built: the value for ``RunFingerprint.built``.
        frozen: samples of the frozen weights, only for the script's first training loop. A later loop may freeze
            weights that an earlier one trained, and those need not be bitwise identical after a restart.
    """

    def __init__(self, run: ScriptRun, optimizers: Collection[Any]) -> None:
        self.at, self.scopes = time.time(), Scopes()
        self.baseline = Baseline(self.scopes, deepspeed.loader_parts(), deepspeed.internals())
        self._for_census = LoopStart(self.baseline)
        self._earlier = weakref.WeakValueDictionary({id(optimizer): optimizer for optimizer in optimizers})
        models = self._models()
        self.objects = {**models, **self._optimizers(), **self._named(torch.amp.GradScaler)}
        self._is_lazy = any(map(nn.parameter.is_lazy, self._named(nn.Parameter).values()))
        self.frozen = sample_frozen(models.values()) if not run.trainings and not self._is_lazy else {}
        self._engines = deepspeed.Engines(self._named(nn.Module))
        self.objects = self._engines.unwrapped(self.objects)
        self._settings = Settings(self.objects) if self.objects and not self._is_lazy else None
        self._setup = Setup(self.objects | self._named(LRScheduler))
        self.built = {}
        if self._settings and run.record.rank == 0:
            self.built = describe(run, self.objects, self._settings.first, self._named(DataLoader))
        script_handlers.WATCHERS.add(self.baseline)

    def read_data(self, *, is_likely: bool) -> None:
        """Records the contents of large data before the first update, if a training ``is_likely`` or that is cheap."""
        began = time.monotonic()
        if is_likely:
            self.baseline.read_first_digests()
        elif _READING.has_time(began):
            self.baseline.read_first_digests()
            _READING.charge(time.monotonic() - began, time.monotonic())

    def has_weights_of(self, optimizer: Any) -> bool:
        """Whether ``optimizer`` updates any parameter that existed when the loop started."""
        if (engine := deepspeed.engine_of(optimizer)) is not None:
            return self.baseline.node_of(engine) is not None
        return any(self.baseline.node_of(weight) for group in optimizer.param_groups for weight in group["params"])

    def has_missed(self, optimizer: Any, state: TrackedState) -> bool:
        """Whether ``optimizer`` existed when the loop started, but is neither among the variables nor in ``state``."""
        if id(optimizer) not in self._earlier or self.baseline.node_of(optimizer):
            return False
        return not any(optimizer is found for _, found in state.state.optimizers())

    def state(self, optimizer: Any, position: Any, iterators: ScriptIterators) -> TrackedState:
        """Builds the run's tracked state. Raises `Unsupported` if the run cannot be snapshotted."""
        if problem := megatron.unknown(self._named(nn.Module).values()):
            raise Unsupported(problem)
        if self._is_lazy:
            raise Unsupported("a lazy layer has no weights yet when the loop begins: make one forward pass before it")
        models = [thing for thing in self.objects.values() if isinstance(thing, nn.Module)]
        added = {id(weight) for model in models for weight in model.parameters() if not self.baseline.node_of(weight)}
        try:
            state = self._engines.state(self.objects, position, added) or TrackedState(self.objects, position, added)
            problem = unsavable(state.packed())
        except TypeError as error:
            problem = str(error)
        if problem:
            raise Unsupported(f"a part of its state can't be saved ({problem})")
        if state.state.flat.are_in_use:
            raise Unsupported("its optimizer steps inside of FSDP1's backward pass or summon_full_params")
        if self.has_missed(optimizer, state):
            raise Unsupported(f"no variable of the script refers to its {type(optimizer).__name__}")
        # Those of now may be of the middle of the first step.
        state.state.settings = self._settings or state.state.settings
        state.setup, state.gradients.updates_in_each_step = self._setup, True
        state.unchanged = UnchangedTensors(state.state, self.frozen)
        state.census.counter = iterators
        state.keep_variables(Variables(self.baseline, iterators), self._for_census)
        note_secrets_of_setup(self._secret_variables())
        return state

    def _secret_variables(self) -> Iterator[tuple[str, str]]:
        for holder in self.baseline.holders():
            for key, value in holder.first.items():
                if is_secret_variable(key, value):
                    yield f"{shown((*holder.node.path, holder.part, key))} in {holder.node.path[0]}", value

    def _named(self, kind: type) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for node, thing in self.baseline.things(kind):
            name = shown(node.path)
            name += f" in {node.path[0]}" * (name in found)
            while name in found:
                name += "'"
            found[name] = thing
        return found

    def _models(self) -> dict[str, Any]:
        modules, known, models = self._named(nn.Module), set[int](), {}
        layers = {id(layer) for module in modules.values() for layer in module.children()}
        whole = {name: module for name, module in modules.items() if id(module) not in layers}
        tensors = {name: set(map(id, (*module.parameters(), *all_buffers(module)))) for name, module in whole.items()}
        # Of several wrappers around one model, the first is enough.
        for name in sorted(whole, key=lambda name: -len(tensors[name])):
            if not tensors[name] <= known:
                models[name] = whole[name]
                known |= tensors[name]
        # Each method has its own "self", so one model may have the name of another one's layer.
        paths = {path for name, model in models.items() for path, _ in model.named_modules(prefix=name) if path != name}
        return {name + "'" * (name in paths): model for name, model in models.items()}

    def _optimizers(self) -> dict[str, Any]:
        """Returns the script's optimizers by name.

        Wrappers such as Lookahead are saved as ordinary variables instead, unless they are torch's own.
        """

        def is_wrapper(optimizer: Any) -> bool:
            inner = (value for value in attributes_of(optimizer).values() if isinstance(value, torch.optim.Optimizer))
            return any(map(self.baseline.node_of, inner))

        return {name: found for name, found in self._named(torch.optim.Optimizer).items() if not is_wrapper(found)}
