"""Snapshots in the loop of torchtitan's ``Trainer``. It has no callbacks, and only this module uses its names.

A snapshot is from the begin of a step, when the checkpoint and the validation of the step before are done. So a fault
in one of these repeats that step, and the trainer then saves and validates as it would have.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import operator
from collections.abc import Callable, Iterator
from typing import Any

import datasets
import torch
import torchtitan
from torchtitan.trainer import Trainer

from seamark._base.patching import patch, replaced, wrapped
from seamark._state.stateful import Value
from seamark._torch.group import own_rank
from seamark._worker.notices import tell_user
from seamark.integrations import found_trainings
from seamark.integrations.attached import AttachedTraining, Unsupported
from seamark.integrations.attributes import Holder

TESTED = "0.3.0"
NAMES = (
    "step", "train_step", "should_continue_training", "state_dict", "device", "parallel_dims", "model_parts",
    "optimizers.optimizers", "lr_schedulers.schedulers", "dataloader.state_dict", "checkpointer.load",
    "checkpointer.save", "checkpointer._should_save", "checkpointer._find_load_step", "config.dump_folder",
    "config.comm.mode", "config.compile.enable", "config.training.disable_cuda_graphs",
    "config.training.enable_cpu_offload",
)  # fmt: skip
"""What this module needs of a trainer."""
IN_CHECKPOINTS = ("model", "optimizer", "lr_scheduler", "dataloader", "train_state")
"""The states that torchtitan gives to its checkpointer. A subclass may add others."""
MANAGED = ("optimizers", "lr_schedulers", "dataloader", "checkpointer", "metrics_processor")
"""The trainer's attributes that are saved in another way, or that belong to their process."""
PARALLELISMS = {
    "dp_shard": "FSDP2",
    "dp_replicate": "replicas",
    "tp": "tensor parallelism",
    "pp": "pipeline parallelism",
    "cp": "context parallelism",
    "ep": "expert parallelism",
}
NOT_TESTED = ("dp_replicate", "cp", "ep")
TO_SOURCES = ("dataset", "_datasets", "_data", "_ex_iterable", "ex_iterable", "ex_iterables")
"""The attributes that lead from a loader, through torchtitan's datasets, to the stages of a stream."""


@functools.cache
def attach() -> None:
    """From now on, ``Trainer.train`` takes snapshots."""
    original_train = Trainer.train

    def train(trainer: Trainer, *arguments: Any, **named: Any) -> Any:
        if reason := why_not(trainer):
            found_trainings.leave_alone(reason)
            return original_train(trainer, *arguments, **named)
        with AttachedTraining(trainer.config.dump_folder) as training:
            with TitanLoop(trainer, training).attached(), _streams_keeping_their_position():
                result = original_train(trainer, *arguments, **named)
            training.end()
        return result

    patch(Trainer, "train", train)


def why_not(trainer: Trainer) -> str:
    """Why this trainer can't have snapshots; empty if it can."""
    try:
        operator.attrgetter(*NAMES)(trainer)
    except AttributeError as error:
        return f"it needs torchtitan {TESTED}, and this is {torchtitan.__version__} ({error})"
    config = trainer.config
    reasons = {
        f"it has comm.mode={config.comm.mode}": config.comm.mode != "default",
        "its dump_folder is a URL: name a directory": "://" in str(config.dump_folder),
        f"it runs on {trainer.device.type}": trainer.device.type != "cuda",
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


class TitanLoop:
    """Connects one call of ``trainer.train`` with its snapshots."""

    def __init__(self, trainer: Trainer, training: AttachedTraining) -> None:
        self._trainer, self._checkpointer, self._training = trainer, trainer.checkpointer, training
        self._last_saved = 0
        """The step of the last checkpoint that the trainer has begun in this process."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """In this block the trainer calls the methods below in place of its own, which they get as an argument."""
        trainer = self._trainer
        hooks: list[tuple[Any, str, Callable[..., Any]]] = [
            (self._checkpointer, "load", self._begin),
            (trainer, "should_continue_training", self._before_step),
            (trainer, "train_step", self._step),
            (self._checkpointer, "save", self._save),
        ]
        if validator := getattr(trainer, "validator", None):
            hooks.append((validator, "validate", self._validate))
        with contextlib.ExitStack() as stack:
            for owner, name, hook in hooks:
                stack.enter_context(wrapped(owner, **{name: hook}))
            yield

    # --- the loop ------------------------------------------------------------------------------------------

    def _begin(self, load: Callable[..., bool], step: int = -1) -> bool:
        training = self._training
        # A fault may have torn the newest checkpoint, and that of the last step has only the model.
        has_snapshot = training.run.prefers_snapshot()
        is_loaded = not has_snapshot and load(step)
        try:
            training.begin(
                self._name(),
                self._trainer.step,
                self._objects(),
                self._holders(),
                self._beside,
                managed=self._managed(),
            )
        except Unsupported as reason:
            found_trainings.leave_alone(str(reason))
        else:
            self._name_shuffle_buffer()
        if training.saved is None:
            return load(step) if has_snapshot else is_loaded
        training.load()
        self._name_lost_checkpoint(training.saved["writing"])
        return True

    def _before_step(self, should_continue: Callable[[], bool]) -> bool:
        goes_on = not self._training.has_ended and should_continue()
        if goes_on:
            self._training.before_step()
        return goes_on

    def _step(self, train_step: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        result = train_step(*arguments, **named)
        self._training.after_step()
        return result

    def _save(self, save: Callable[..., bool], curr_step: int, last_step: bool = False) -> bool:
        # The trainer calls this in each step, and most of them write nothing.
        if not self._checkpointer._should_save(curr_step, last_step):
            return save(curr_step, last_step)
        self._training.check()
        self._last_saved = curr_step
        with self._training.saving():
            return save(curr_step, last_step)

    def _validate(self, validate: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        with self._trainer.model_parts[0].register_forward_pre_hook(lambda *_: self._training.ping()):
            return validate(*arguments, **named)

    # --- the state -----------------------------------------------------------------------------------------

    def _objects(self) -> dict[str, Any]:
        """The container of the optimizers is left out, because its first ``state_dict`` lets them make a step."""
        trainer = self._trainer
        states = getattr(self._checkpointer, "states", {})
        return {
            "model_parts": list(trainer.model_parts),
            "optimizers": list(trainer.optimizers.optimizers),
            "schedules": list(trainer.lr_schedulers.schedulers),
            "dataloader": _position_of(trainer.dataloader),
            "train_state": Value(trainer.state_dict, trainer.load_state_dict),
            **{name: state for name, state in states.items() if name not in IN_CHECKPOINTS},
        }

    def _holders(self) -> dict[str, Holder]:
        found = {"trainer": self._trainer, "validator": getattr(self._trainer, "validator", None)}
        return {name: Holder(thing) for name, thing in found.items() if thing is not None}

    def _managed(self) -> list[object]:
        """torchtitan often runs from a checkout, where its own classes would be taken for those of the script."""
        trainer = self._trainer
        values = [value for holder in self._holders().values() for value in vars(holder.thing).values()]
        own = (value for value in values if type(value).__module__.startswith("torchtitan."))
        return [
            *(value for value in own if not isinstance(value, torch.nn.Module)),
            *(getattr(trainer, name, None) for name in MANAGED),
            *trainer.model_parts,
            *trainer.optimizers.optimizers,
            *trainer.lr_schedulers.schedulers,
        ]

    def _beside(self) -> dict[str, Any]:
        write = getattr(self._checkpointer, "save_future", None)
        return {"writing": self._last_saved if write and not write.done() else 0}

    def _name_lost_checkpoint(self, step: int) -> None:
        """One that was being written in the background can't be made again, because the state is a later one."""
        if step and own_rank() == 0 and self._checkpointer._find_load_step() < step:
            tell_user(
                f"the training goes on, but the fault has interrupted the write of its checkpoint of step {step}. To "
                "get each checkpoint, set checkpoint.async_mode=disabled"
            )

    def _name_shuffle_buffer(self) -> None:
        if own_rank() == 0 and has_shuffle_buffer(self._trainer.dataloader):
            tell_user(
                "the state of a shuffled stream lacks the samples in its buffer, so after a fault the training gets "
                "other samples, as it does from a checkpoint: to avoid that, load the dataset without streaming"
            )

    def _name(self) -> str:
        trainer, config, version = self._trainer, self._trainer.config, torchtitan.__version__
        used = [axis for axis in PARALLELISMS if getattr(trainer.parallel_dims, axis, 1) > 1]
        loader = type(trainer.dataloader).__name__
        untested = {
            "this version": version != TESTED,
            "this class": type(trainer) is not Trainer and type(trainer).__module__.startswith("torchtitan."),
            **{PARALLELISMS[axis]: axis in used for axis in NOT_TESTED},
            "CUDA graphs": not config.training.disable_cuda_graphs,
            "torch.compile": config.compile.enable,
            "CPU offloading": config.training.enable_cpu_offload,
            loader: loader != "HuggingFaceTextDataLoader",
            "data that ends": not getattr(config.dataloader, "infinite", True),
        }
        name = ", ".join([f"torchtitan {version}", *(PARALLELISMS[axis] for axis in used)])
        limits = " and ".join(what for what, holds in untested.items() if holds)
        return f"{type(trainer).__name__} ({name}){limits and f'; it is not tested with {limits}'}"


def has_shuffle_buffer(source: object) -> bool:
    """Whether a loader, or a part of one, reads a stream of ``datasets`` on which ``shuffle`` was called."""
    parts = source if isinstance(source, list) else [getattr(source, name, None) for name in TO_SOURCES]
    is_buffer = type(source).__name__ == "BufferShuffledExamplesIterable"
    return is_buffer or any(has_shuffle_buffer(part) for part in parts if part is not None)


def _streams_keeping_their_position() -> contextlib.AbstractContextManager[None]:
    """Until its next sample, a stream that has loaded a position says that it is at its start.

    A loader's workers ask it just then, so after a second fault they would repeat old samples.
    """
    original_load = datasets.IterableDataset.load_state_dict

    def load(stream: Any, state: dict[str, Any]) -> None:
        original_load(stream, state)
        stream._state_dict = copy.deepcopy(state)

    return replaced(datasets.IterableDataset, load_state_dict=load)


def _position_of(loader: Any) -> Value:
    def load(saved: dict[str, Any]) -> None:
        try:
            loader.load_state_dict(saved)
        except AssertionError as error:
            # That is how it refuses another number of ranks.
            raise ValueError(str(error)) from error
        # Now it makes its iterator, and draws a seed for that before the generators get their states.
        loader.state_dict()

    return Value(loader.state_dict, load)
