"""Snapshots in the loop of torchtitan's ``Trainer``, which has no callbacks.

Snapshots are taken at the start of a step, after the previous step's checkpoint and validation. A failure in either
therefore repeats the previous step, and the trainer then saves and validates as usual.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torchtitan.trainer import Trainer

from seamark._auto.adapters.attaching import Unsupported, attaching, refuse, suspect_untested
from seamark._auto.adapters.attributes import Holder
from seamark._auto.trainers.adapter import TrainerAdapter, refused_together
from seamark._auto.trainers.torchtitan.parts import OF_ONE_PROCESS, TESTED, VERSION, Checkpoints, Method, Parts
from seamark._auto.trainers.torchtitan.streams import has_shuffle_buffer, true_positions
from seamark._base.ladder import Obstacle, Rung
from seamark._base.patching import patch, wrapped
from seamark._objects.locations import problem_with
from seamark._state.known_losses import note_obstacle
from seamark._state.stateful import Value
from seamark._torch.group import own_rank
from seamark._torch.tensors import locals_of, tensors_in
from seamark._worker.activity.updates import UPDATES
from seamark._worker.connection.notices import tell_user


@functools.cache
def attach() -> None:
    """Patches torchtitan's ``Trainer.train`` to take snapshots."""
    original_train = Trainer.train

    def train(trainer: Trainer, *arguments: Any, **named: Any) -> Any:
        with contextlib.ExitStack() as hooks:
            is_attached = False
            with attaching(hooks):
                refuse(why_not(trainer))
                adapter = hooks.enter_context(TrainerAdapter(Parts(trainer).directory, trainer=trainer))
                hooks.enter_context(TitanLoop(trainer, adapter).attached())
                is_attached = True
            result = original_train(trainer, *arguments, **named)
            if is_attached:
                adapter.end()
        return result

    patch(Trainer, "train", train)


def why_not(trainer: Trainer) -> str:
    """Why this trainer can't have snapshots; empty if it can."""
    try:
        parts = Parts(trainer)
    except (AttributeError, TypeError) as error:
        return f"it needs torchtitan {' or '.join(TESTED)}, and this is {VERSION} ({error})"
    reasons = {
        f"its communication mode is {parts.communication}": parts.communication != "default",
        f"its dump_folder can't be used ({(problem := problem_with(str(parts.directory)))})": problem,
        f"it runs on {parts.device.type}": parts.device.type != "cuda",
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


class TitanLoop:
    """Takes and restores snapshots during one call of torchtitan's ``trainer.train``."""

    def __init__(self, trainer: Trainer, adapter: TrainerAdapter) -> None:
        self._kind, self._parts, self._adapter = type(trainer).__name__, Parts(trainer), adapter
        self._lifecycle = adapter.lifecycle
        self._last_saved = 0
        """The step of the last checkpoint that the trainer has begun in this process."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Wraps the trainer's methods while the context is active. Each wrapper receives the original method."""
        parts = self._parts
        hooks: list[tuple[Method | None, Callable[..., Any]]] = [
            (parts.load, self._begin),
            (parts.goes_on, self._before_step),
            (parts.train_step, self._step),
            (parts.captured_update, self._update),
            (parts.validate, self._validate),
        ]
        if parts.checkpoints:
            hooks.append((parts.checkpoints.save, functools.partial(self._save, parts.checkpoints)))
        with contextlib.ExitStack() as stack:
            stack.enter_context(true_positions(parts.loader))
            for method, hook in hooks:
                if method:
                    stack.enter_context(wrapped(method.owner, **{method.name: hook}))
            yield

    # --- the loop ------------------------------------------------------------------------------------------

    def _begin(self, load: Callable[..., bool], *arguments: Any, **named: Any) -> bool:
        parts, adapter = self._parts, self._adapter
        # A fault may have torn the newest checkpoint, and that of the last step has only the model.
        has_snapshot = adapter.run.has_snapshot_in_memory
        is_loaded = not has_snapshot and load(*arguments, **named)
        try:
            with refused_together():
                holders = {key: Holder(held, never=OF_ONE_PROCESS.get(key, ())) for key, held in parts.holders.items()}
                name, objects, managed = self._name(), self._objects(), self._managed()
                suspect_untested(self._parts.untested)
            adapter.begin(name, parts.step(), objects, holders, self._beside, managed=managed)
        except Unsupported as reason:
            self._lifecycle.give_up(str(reason))
        else:
            self._note_shuffle_buffer()
            if has_snapshot and adapter.run.descent.is_replay and parts.checkpoints:
                # The checkpointer would go on from the newest checkpoint of the steps that are to be replayed.
                with parts.checkpoints.as_before_training():
                    return load(*arguments, **named)
        if adapter.saved is None:
            return load(*arguments, **named) if has_snapshot else is_loaded
        with _rates_staying_tensors(parts.optimizers):
            adapter.load()
        self._name_lost_checkpoint(adapter.saved["writing"])
        return True

    def _before_step(self, should_continue: Callable[..., bool], *arguments: Any, **named: Any) -> bool:
        goes_on = not self._adapter.has_ended and should_continue(*arguments, **named)
        if goes_on:
            self._lifecycle.step_begins()
        return goes_on

    def _step(self, train_step: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        result = train_step(*arguments, **named)
        self._lifecycle.step_ended()
        return result

    def _update(self, update: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        for optimizer in self._parts.optimizers:
            UPDATES.note_replayed(optimizer)
        return update(*arguments, **named)

    def _save(self, checkpoints: Checkpoints, save: Callable[..., bool], *arguments: Any, **named: Any) -> bool:
        step = self._parts.step()
        # The trainer calls this in each step, and most of them write nothing.
        if not checkpoints.is_due(step, any(arguments[1:2]) or named.get("last_step", False)):
            return save(*arguments, **named)
        self._lifecycle.checkpoint_begins()
        self._last_saved = step
        with self._lifecycle.run.call.saving():
            return save(*arguments, **named)

    def _validate(self, validate: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        with self._parts.models[0].register_forward_pre_hook(lambda *_: self._lifecycle.run.call.ping()):
            return validate(*arguments, **named)

    # --- the state -----------------------------------------------------------------------------------------

    def _objects(self) -> dict[str, Any]:
        parts = self._parts
        return {
            "model_parts": parts.models,
            "optimizers": parts.optimizers,
            "schedules": parts.schedules,
            "dataloader": _position_of(parts.position),
            "train_state": parts.counters,
            **({"ema": _averages_in(parts.averages)} if parts.averages else {}),
            **(parts.checkpoints.added_states if parts.checkpoints else {}),
        }

    def _managed(self) -> list[object]:
        """Returns the objects to ignore when saving attributes.

        They include torchtitan's own objects: torchtitan often runs from a checkout, where its classes would be
        mistaken for the script's.
        """
        values = [value for thing in self._parts.holders.values() for value in vars(thing).values()]
        own = (value for value in values if type(value).__module__.startswith("torchtitan."))
        return [*(value for value in own if not isinstance(value, torch.nn.Module)), *self._parts.managed]

    def _beside(self) -> dict[str, Any]:
        checkpoints = self._parts.checkpoints
        return {"writing": self._last_saved if checkpoints and checkpoints.is_writing() else 0}

    def _name_lost_checkpoint(self, step: int) -> None:
        """Warns if the failure interrupted an asynchronous checkpoint.

        That checkpoint can't be rewritten, because the restored state is from a later step.
        """
        checkpoints = self._parts.checkpoints
        if step and own_rank() == 0 and checkpoints and checkpoints.newest_step() < step:
            tell_user(
                f"training resumes, but the failure has interrupted the write of its checkpoint of step {step}. To "
                f"keep every checkpoint, set {checkpoints.setting}=disabled"
            )

    def _note_shuffle_buffer(self) -> None:
        if has_shuffle_buffer(self._parts.loader):
            cause = "the samples in the buffer of a shuffled stream (a dataset without streaming has none)"
            note_obstacle(Obstacle(cause, Rung.REPLAY, is_certain=False))

    def _name(self) -> str:
        name = ", ".join([f"torchtitan {VERSION}", *self._parts.parallelisms])
        return f"{self._kind} ({name})"


@contextlib.contextmanager
def _rates_staying_tensors(optimizers: list[torch.optim.Optimizer]) -> Iterator[None]:
    """Keeps tensor learning rates as tensors while the block loads the optimizers' state.

    torchtitan holds learning rates in tensors for CUDA graphs, but its optimizers save them as numbers. A graph
    captured with a number would keep that rate for the rest of the run.
    """
    before = [[group["lr"] for group in optimizer.param_groups] for optimizer in optimizers]
    yield
    for optimizer, rates in zip(optimizers, before, strict=True):
        for group, rate in zip(optimizer.param_groups, rates, strict=False):
            if isinstance(rate, torch.Tensor) and not isinstance(group["lr"], torch.Tensor):
                group["lr"] = rate.fill_(group["lr"])


def _position_of(loader: Value) -> Value:
    def load(saved: dict[str, Any]) -> None:
        try:
            loader.load_state_dict(saved)
        except AssertionError as error:
            # That is how it refuses another number of ranks.
            raise ValueError(str(error)) from error
        # Now it makes its iterator, and draws a seed for that before the generators get their states.
        loader.state_dict()

    return Value(loader.state_dict, load)


def _averages_in(tables: list[Callable[[], dict[Any, Any]]]) -> Value:
    """Returns a `Value` that saves and restores the EMA weights in place.

    torchtitan's own ``state_dict`` would bring offloaded averages to the GPU, which may have no room for them.
    """

    def tensors() -> list[torch.Tensor]:
        found = locals_of(tensors_in([list(table().values()) for table in tables]))
        if any(tensor.is_cpu for tensor in found):
            # Offloaded ones are written by a stream of their own.
            torch.cuda.synchronize()
        return found

    def load(saved: list[torch.Tensor]) -> None:
        own = tensors()
        if [tensor.shape for tensor in own] != [tensor.shape for tensor in saved]:
            raise ValueError("the saved averages of the weights have other shapes")
        for tensor, values in zip(own, saved, strict=True):
            tensor.copy_(values)

    return Value(tensors, load)
