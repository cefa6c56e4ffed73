"""Snapshots in the loop of ``transformers.Trainer``. Only this module uses the trainer's private names.

Snapshots are taken at the start of a step, after the previous step's evaluation and checkpoint. A failure in either
therefore repeats the previous step, and the trainer then evaluates and saves as usual.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import Any

import torch
import transformers
import transformers.trainer
from transformers import Trainer, TrainerCallback

from seamark._auto.adapters.attaching import (
    Unsupported,
    attaching,
    is_on,
    major_minor,
    missing_name,
    refuse,
    suspect_untested,
)
from seamark._auto.adapters.attaching import attach as attach_adapter
from seamark._auto.adapters.attributes import Holder
from seamark._auto.deepspeed import engine as deepspeed_engine
from seamark._auto.loops.importing import follow_loops_of
from seamark._auto.trainers.adapter import TrainerAdapter, refused_together
from seamark._auto.trainers.inline_loop import InlineLoop, is_inline
from seamark._auto.trainers.own_checkpoints.framework_checkpoints import is_torn, newest_of_trainer
from seamark._base.patching import patch, replaced, wrapped
from seamark._base.urls import is_url
from seamark._state.first_weights import TOP
from seamark._state.loaders.samples import rescaled
from seamark._state.stateful import Value
from seamark._torch.fsdp1 import FlatParameters
from seamark._torch.group import of_rank
from seamark._worker.connection.notices import tell_user

OLDEST, NEWEST = (4, 45), (5, 27)
"""The oldest and newest transformers versions that this module is tested with. Others only become suspects."""
EPOCH_ARGUMENTS = {
    "epoch",
    "train_dataloader",
    "resume_from_checkpoint",
    "epochs_trained",
    "steps_trained_in_current_epoch",
}
SKIPPING = {"get_resumed_dataloader", "skip_first_batches"}
"""The functions with one of which ``_run_epoch`` must skip the batches before a checkpoint."""
LOOP = "_inner_training_loop"
NEEDED = (
    f"Trainer.{LOOP}", "Trainer._save_checkpoint", "Trainer._load_rng_state", "Trainer._load_from_checkpoint",
    "TrainingArguments.eval_on_start", "speed_metrics", "skip_first_batches",
)  # fmt: skip
"""The names in the trainer's module that this module replaces or calls."""
SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos")
"""The trainer's attributes from which it computes the loss that it logs."""
BEGAN_AT = ("_initial_global_step", "_initial_num_input_tokens_seen")
PROGRESS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step",
    "best_model_checkpoint", "stateful_callbacks",
)  # fmt: skip
"""The ``TrainerState`` fields that loading a checkpoint sets, except the log history."""
INTERVALS = ("logging_steps", "eval_steps", "save_steps")
"""The ``TrainerState`` intervals that loading a checkpoint sets, regardless of the training arguments."""
NOT_TRAINED = ("ref_model", "teacher_model", "reward_model")
"""The attributes in which TRL's trainers hold auxiliary models that they don't train."""
MANAGED = (
    "model", "model_wrapped", "deepspeed", "optimizer", "lr_scheduler", "state", "control", "train_dataset",
    "eval_dataset", "data_collator", "_eval_dataloaders", "_run_epoch", "_save_checkpoint", "_load_rng_state",
    "get_resumed_dataloader", "get_batch_samples", "gather_function", *NOT_TRAINED,
)  # fmt: skip


class AutoResume(TrainerCallback):  # type: ignore[misc] # transformers has no type for it
    """Enables ``seamark run --auto-resume`` for one trainer: ``Trainer(..., callbacks=[AutoResume()])``.

    Under torchrun or plain Python, running the script again resumes from the checkpoints that Seamark writes to
    ``output_dir``.

    Args:
        keep_frozen: if True, snapshots include the frozen weights of a PEFT model. Set it if training modifies them.
    """

    def __init__(self, *, keep_frozen: bool = False) -> None:
        self.keep_frozen = keep_frozen
        attach_adapter(__name__)


@functools.cache
def attach() -> None:
    """Patches ``Trainer.train`` to take snapshots under ``--auto-resume`` or with the `AutoResume` callback."""
    original_train = Trainer.train

    def train(trainer: Trainer, resume_from_checkpoint: Any = None, trial: Any = None, *more: Any, **named: Any) -> Any:
        def run(checkpoint: Any) -> Any:
            return original_train(trainer, checkpoint, trial, *more, **named)

        callbacks = trainer.callback_handler.callbacks
        is_wanted = is_on() or any(isinstance(callback, AutoResume) for callback in callbacks)
        if not is_wanted or any(isinstance(callback, TrainerLoop) for callback in callbacks):
            return run(resume_from_checkpoint)
        with contextlib.ExitStack() as hooks:
            with attaching(hooks):
                if is_on() and trial is None and (misfit := _misfit(trainer)):
                    suspect_untested({misfit: True})
                    follow_loops_of([transformers.trainer])
                else:
                    refuse(why_not(trainer, is_trial=trial is not None))
                    resume_from_checkpoint = _protect(trainer, hooks, resume_from_checkpoint)
            return run(resume_from_checkpoint)

    patch(Trainer, "train", train)


def _protect(trainer: Trainer, hooks: contextlib.ExitStack, checkpoint: Any) -> Any:
    """Adds the adapter to ``hooks``. Returns the checkpoint that the trainer has to load in place of the given one."""
    adapter = hooks.enter_context(TrainerAdapter(trainer.args.output_dir, trainer=trainer))
    if is_url(output := trainer.args.output_dir):
        tell_user(
            f"transformers does not support URLs: it writes its own checkpoints to the local folder {Path(output)}"
        )
    hooks.enter_context(TrainerLoop(trainer, adapter).attached())
    # The output directory of a run with a parent may have that parent's later checkpoints.
    has_state = adapter.run.has_snapshot_in_memory or bool(adapter.run.parent and adapter.run.parent[1])
    return None if has_state else _usable(checkpoint, trainer)


def why_not(trainer: Trainer, *, is_trial: bool = False) -> str:
    """Why this trainer can't have snapshots; empty if it can."""
    if misfit := _misfit(trainer):
        return f"it uses {misfit}"
    reasons = {
        "the trials of a hyperparameter search differ from run to run": is_trial,
        "auto_find_batch_size may choose another size after a failure": trainer.args.auto_find_batch_size,
        f"it runs on {trainer.args.device.type}": trainer.args.device.type not in ("cpu", "cuda"),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _misfit(trainer: Trainer) -> str:
    """Describes a trainer that `TrainerLoop` can't drive; empty if it can."""
    module = transformers.trainer
    missing = missing_name(module, [*NEEDED, *(f"Trainer.{name}" for name in SUMS)])
    missing = missing or _missing_argument(module.speed_metrics, {"split", "start_time"})
    if not missing and not is_inline(_code_of_loop(trainer)):
        if "_run_epoch" not in _code_of_loop(trainer).co_names:
            return f"an unknown loop in {type(trainer).__name__}"
        missing = missing_name(module, ["Trainer._run_epoch", "Trainer._tr_loss"])
        missing = missing or _missing_argument(Trainer._run_epoch, EPOCH_ARGUMENTS)
        if not missing and SKIPPING.isdisjoint(_code(Trainer._run_epoch).co_names):
            missing = "known way to skip batches"
    return missing and f"transformers {transformers.__version__}, which has no {missing}"


def _missing_argument(function: Callable[..., Any], names: set[str]) -> str:
    missing = sorted(names - inspect.signature(function).parameters.keys())
    return f"argument {missing[0]} in {function.__name__}" if missing else ""


def _code(function: Callable[..., Any]) -> CodeType:
    code: CodeType = inspect.unwrap(function).__code__
    return code


def _code_of_loop(trainer: Trainer) -> CodeType:
    """Returns the code that runs the trainer's epochs. A subclass may have a copy of it, or only call it."""
    codes = [_code(vars(kind)[LOOP]) for kind in type(trainer).__mro__ if LOOP in vars(kind)]
    return next((code for code in codes if "on_train_begin" in code.co_names), codes[-1])


def load_weights(trainer: Trainer, checkpoint: str) -> None:
    """Gives the trainer's model the weights of a checkpoint."""
    trainer._load_from_checkpoint(checkpoint)


def _usable(checkpoint: Any, trainer: Trainer) -> Any:
    """Returns the requested checkpoint, or the newest complete one if a failure left it partly written."""
    directory = Path(trainer.args.output_dir)
    if checkpoint and trainer.is_world_process_zero():
        newest = newest_of_trainer(directory)
        if is_torn(checkpoint, directory) or (checkpoint is True and newest):
            checkpoint = newest and str(newest)
    return of_rank(0, checkpoint)


class TrainerLoop(TrainerCallback):  # type: ignore[misc]
    """Takes and restores snapshots during one call of ``transformers.Trainer.train``.

    Args:
        trainer: the trainer, which is about to train.
        adapter: has the state and the lifecycle.
    """

    def __init__(self, trainer: Trainer, adapter: TrainerAdapter) -> None:
        self._trainer = trainer
        self._adapter = adapter
        self._lifecycle = adapter.lifecycle
        self._history = _History()
        self._is_on = self._has_epoch = self._has_length = False
        self._saved: Mapping[str, Any] | None = None
        """The data that `_beside` stored with the restored state, until the loop reaches the saved position."""
        self._first_epoch = 0
        """The number of epochs that the run's parent has finished, if this run starts from its final state."""
        self._epoch = self._skipped = 0
        """The current epoch, and how many of its batches the trainer skipped to resume from its own checkpoint."""
        self._until_loaded = contextlib.ExitStack()
        self._until_end = contextlib.ExitStack()
        self._inline: InlineLoop | None = None
        """The running loop, if it has no method for an epoch."""
        self._began, self._earlier_seconds = time.time(), 0.0

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Installs the hooks while the context is active. This callback runs last, so it sees the others' changes."""
        trainer = self._trainer
        save = trainer._save_checkpoint

        def save_checkpoint(*arguments: Any, **named: Any) -> None:
            self._lifecycle.checkpoint_begins()
            with self._lifecycle.run.call.saving():
                save(*arguments, **named)

        begin_epoch = trainer.callback_handler.on_epoch_begin

        def on_epoch_begin(*arguments: Any, **named: Any) -> Any:
            with self._adapter.watching_weights(TOP):
                return begin_epoch(*arguments, **named)

        trainer.add_callback(self)
        try:
            if not is_inline(_code_of_loop(trainer)):
                self._until_end.enter_context(wrapped(trainer, _run_epoch=self._run_epoch))
            speeds = wrapped(transformers.trainer, speed_metrics=self._speed_metrics)
            top = replaced(trainer.callback_handler, on_epoch_begin=on_epoch_begin)
            with self._until_end, replaced(trainer, _save_checkpoint=save_checkpoint), speeds, top, self._until_loaded:
                yield
        finally:
            # Its frame refers back to this object, and would keep the model alive.
            self._inline = None
            trainer.pop_callback(self)

    # --- callbacks -----------------------------------------------------------------------------------------

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Looks for a saved state and starts tracking, once the model and the optimizer are ready."""
        trainer, adapter = self._trainer, self._adapter
        try:
            with refused_together():
                objects, holders, frozen, left_out = self._objects(), self._holders(), self._frozen(), set[int]()
                if trainer.is_deepspeed_enabled:
                    objects, frozen, left_out = deepspeed_engine.state_of(
                        trainer.deepspeed, objects["schedule"], holders, frozen
                    )
                if is_inline(code := _code_of_loop(trainer)):
                    self._inline = InlineLoop(code)
                    objects["sums of the loop"] = Value(self._inline.sums, self._inline.load_sums)
                name = self._name()
                suspect_untested(self._untested())
            adapter.begin(
                name,
                state.global_step,
                objects,
                holders,
                self._beside,
                frozen,
                left_out,
                loader=given.get("train_dataloader"),
            )
        except Unsupported as reason:
            self._lifecycle.give_up(str(reason))
            return
        self._is_on, self._saved, self._began = True, adapter.saved, time.time()
        if self._inline:
            self._enter_inline_loop(self._inline)
        if self._saved is not None:
            self._earlier_seconds = self._saved["seconds"]
            has_same_ranks = self._saved["ranks"] in (None, args.world_size)
            if has_same_ranks and adapter.run.is_of_parent and args.max_steps < 0 and not adapter.has_ended:
                self._name_other_epochs(self._saved["epoch"], adapter.run.step)
            if trainer.is_deepspeed_enabled and trainer.deepspeed.zero_optimization_stage() == 3:
                tell_user("total_flos will differ: with ZeRO 3, it counts the weights that happen to be gathered")
            # The script has had these already.
            self._until_loaded.enter_context(replaced(args, eval_on_start=False))
            if not (self._inline and adapter.is_between_epochs):
                self._until_loaded.enter_context(replaced(trainer.callback_handler, on_epoch_begin=lambda _, __, c: c))
            if adapter.has_ended:
                # After its last checkpoint the trainer begins no epoch, but it still computes what train() returns.
                self._load_ended()
            elif adapter.is_between_epochs:
                self._load_finished_parent()

    def _name_other_world(self, ranks: int | None, loader: Any, done: int) -> None:
        """Warns if the world size has changed, and the step count no longer fits ``done`` batches of this epoch."""
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        length = math.ceil((self._skipped + len(loader)) / accumulation) if self._has_length else 0
        fits = self._epoch * length + math.ceil(done / accumulation) == self._adapter.run.step
        if ranks not in (None, args.world_size) and not fits:
            tell_user(
                f"the world size has changed from {ranks} to {args.world_size}. The Trainer keeps its step count, and "
                f"stops at step {self._trainer.state.max_steps} at the latest. So it may train on fewer or more "
                "samples than planned. To avoid that, keep the global batch size the same"
            )

    def _name_other_epochs(self, epoch: int, step: int) -> None:
        """Warns if the parent's epochs had another number of steps, so that the trainer stops elsewhere than meant."""
        args, state = self._trainer.args, self._trainer.state
        length = state.max_steps / args.num_train_epochs
        if not epoch * length - 1 < step < (epoch + 1) * length + 1:
            needed = round(step + (args.num_train_epochs - epoch - 1) * length)
            tell_user(
                f"an epoch has {length:.0f} steps now, but the Trainer keeps the parent's count of {step} steps, as "
                f"after resume_from_checkpoint. It stops at step {state.max_steps} at the latest, while epoch "
                f"{args.num_train_epochs:g} would end near step {needed}. Keep the global batch size, or set max_steps"
            )

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Marks the step as complete, before the trainer logs, evaluates and saves."""
        if self._is_on and not self._has_epoch:
            self._is_on = False
            self._lifecycle.give_up(f"{type(self._trainer).__name__} has a loop of its own")
        self._lifecycle.step_ended()

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        """Reports progress to hang detection for each evaluation batch."""
        self._lifecycle.run.call.ping()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Keeps the final state. Called after the trainer has loaded its best model."""
        if self._saved is not None:
            self._load(is_last=True)
        state = self._trainer.state
        self._adapter.end(is_early=state.global_step < state.max_steps, is_between_epochs=self._is_between_epochs())

    def _is_between_epochs(self) -> bool:
        """Whether the trainer has ended with an epoch, and has done nothing that a longer training would not have."""
        args, state = self._trainer.args, self._trainer.state
        has_evaluated = args.eval_strategy == "steps" and state.global_step % state.eval_steps
        is_at_boundary = self._has_length and state.epoch == self._epoch + 1 and state.global_step == state.max_steps
        return bool(is_at_boundary and not has_evaluated and not args.load_best_model_at_end)

    # --- the loop ------------------------------------------------------------------------------------------

    def _run_epoch(self, run_epoch: Callable[..., Any], *in_order: Any, **given: Any) -> Any:
        if not self._is_on:
            return run_epoch(*in_order, **given)
        given |= zip(list(inspect.signature(Trainer._run_epoch).parameters)[1:], in_order, strict=False)
        trainer, saved, loader = self._trainer, self._saved, given["train_dataloader"]
        self._note_epoch(given["epoch"], loader)
        if self._epoch < self._first_epoch:
            if self._epoch == self._first_epoch - 1:
                self._until_loaded.close()
            return None
        if saved is not None and self._adapter.has_ended:
            trainer.control.should_training_stop = True
            return None
        if saved is not None and self._epoch < saved["epoch"]:
            return None
        if saved is not None:
            self._skipped = rescaled(saved["skipped"], saved["batch size"], trainer.args.train_batch_size)
        elif self._epoch == given["epochs_trained"] and given["resume_from_checkpoint"] is not None:
            self._skipped = 0 if trainer.args.ignore_data_skip else given["steps_trained_in_current_epoch"]
        if self._skipped:
            skip = getattr(trainer, "get_resumed_dataloader", transformers.trainer.skip_first_batches)
            loader = skip(loader, self._skipped)
        with contextlib.ExitStack() as until_first_batch:
            # The trainer counts the batches that are done, but must not leave them out a second time.
            until_first_batch.enter_context(replaced(transformers.trainer, skip_first_batches=lambda same, _: same))
            until_first_batch.enter_context(replaced(trainer, get_resumed_dataloader=lambda same, _: same))
            if saved is not None:
                done = self._continue_epoch(loader)
                # With another global batch size, the position may be in the middle of a step.
                done -= done % trainer.args.gradient_accumulation_steps
                given |= {
                    "epochs_trained": self._epoch,
                    "steps_trained_in_current_epoch": done,
                    "resume_from_checkpoint": "",
                }
                until_first_batch.enter_context(replaced(trainer.args, ignore_data_skip=False))
            with replaced(trainer, **({} if saved is None else {"_load_rng_state": lambda _: None})):
                batches = _Loader(loader, functools.partial(self._batches, loader, until_first_batch.close))
                return run_epoch(**given | {"train_dataloader": batches})

    def _enter_inline_loop(self, inline: InlineLoop) -> None:
        """Gives the loop a loader of resumable batches, and has it begin with the saved epoch."""
        loader = inline["train_dataloader"]
        skip = getattr(inline.module, "skip_first_batches", transformers.trainer.skip_first_batches)

        def batches(skipped: int) -> Iterator[Any]:
            trainer = self._trainer
            saved = self._saved
            self._note_epoch(inline["epoch"], loader)
            if saved is not None:
                skipped = rescaled(saved["skipped"], saved["batch size"], trainer.args.train_batch_size)
            self._skipped = skipped
            rest = skip(loader, skipped) if skipped else loader
            if saved is not None:
                done = self._continue_epoch(rest)
                self._until_loaded.enter_context(inline.passing(done, trainer.args.gradient_accumulation_steps))
            return self._batches(rest, self._until_loaded.close)

        def skip_first_batches(given: Any, num_batches: int = 0) -> Any:
            is_own = type(given) is _Loader
            return _Loader(loader, functools.partial(batches, num_batches)) if is_own else skip(given, num_batches)

        self._until_end.enter_context(replaced(inline.module, skip_first_batches=skip_first_batches))
        inline.assign(train_dataloader=_Loader(loader, functools.partial(batches, 0)))
        if self._adapter.has_ended:
            inline.begin_with(sys.maxsize)
        elif self._saved is not None:
            inline.begin_with(self._saved["epoch"] + self._adapter.is_between_epochs)

    def _note_epoch(self, number: int, loader: Any) -> None:
        self._has_epoch = True
        self._epoch = number
        self._skipped = 0
        self._has_length = transformers.trainer_utils.has_length(loader)

    def _continue_epoch(self, loader: Any) -> int:
        """Starts the interrupted epoch. Returns the number of its batches that are done."""
        trainer = self._trainer
        self._until_loaded.close()
        handler, idle = trainer.callback_handler, TrainerCallback.on_epoch_begin
        if any(getattr(type(callback), "on_epoch_begin", idle) is not idle for callback in handler.callbacks):
            self._load(is_last=False)
            self._adapter.begin_rerun(TOP)
            trainer.state.epoch = self._epoch
        trainer.control = handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)
        return self._skipped + self._adapter.position_in(loader)[1]

    def _batches(self, loader: Any, first: Callable[[], None]) -> Iterator[Any]:
        first()
        counted = self._adapter.position_in(loader)[1]
        if self._saved is not None:
            self._history.load(self._saved["history"], self._trainer.state.log_history)
            self._name_other_world(self._saved["ranks"], loader, self._skipped + counted)
        batches, self._saved = self._adapter.epoch(loader, self._epoch), None
        if self._adapter.passed_batches != counted:
            tell_user(
                "the Trainer keeps its former count of this epoch's batches, because its loader has no batch_size. So "
                "this epoch may end at another sample than planned"
            )
        for batch in batches:
            self._lifecycle.step_begins()
            yield batch

    def _speed_metrics(
        self, original: Callable[..., Any], split: str, start_time: float, *more: Any, **named: Any
    ) -> Any:
        """Adds the training time before a failure to the speed metrics, because the trainer counts all steps."""
        return original(split, start_time - (self._earlier_seconds if split == "train" else 0.0), *more, **named)

    # --- the state -----------------------------------------------------------------------------------------

    def _load(self, *, is_last: bool) -> None:
        assert self._saved is not None
        self._adapter.load(is_last=is_last)
        self._history.load(self._saved["history"], self._trainer.state.log_history)

    def _make_evaluation_loaders(self) -> None:
        """Makes the loaders that own the saved persistent workers. Otherwise a later trainer's would take them."""
        trainer = self._trainer
        if trainer.args.dataloader_persistent_workers and trainer.args.eval_strategy != "no":
            for name in trainer.eval_dataset if isinstance(trainer.eval_dataset, dict) else [None]:
                trainer.get_eval_dataloader(name)

    def _load_ended(self) -> None:
        self._make_evaluation_loaders()
        self._load(is_last=False)
        # The weights are the final ones already, and a later training may have replaced that checkpoint.
        self._trainer.state.best_model_checkpoint = None
        # The trainer adds the loss since its last log to the total, which has it already.
        self._loss_since_log().zero_()

    def _loss_since_log(self) -> torch.Tensor:
        loss: torch.Tensor = self._inline["tr_loss"] if self._inline else self._trainer._tr_loss
        return loss

    def _load_finished_parent(self) -> None:
        assert self._saved is not None
        trainer, self._first_epoch = self._trainer, self._saved["epoch"] + 1
        self._load(is_last=True)
        self._saved = None
        # The parent's trainer has summed up its training.
        trainer._total_loss_scalar -= self._loss_since_log().item()
        trainer.state.log_history[:] = (entry for entry in trainer.state.log_history if "train_runtime" not in entry)

    def _beside(self) -> dict[str, Any]:
        history = self._history.packed(self._trainer.state.log_history)
        seconds = self._earlier_seconds + time.time() - self._began
        return {
            "epoch": self._epoch,
            "skipped": self._skipped,
            "batch size": self._trainer.args.train_batch_size,
            "history": history,
            "seconds": seconds,
            "ranks": self._trainer.args.world_size,
        }

    def _objects(self) -> dict[str, Any]:
        trainer = self._trainer
        inner = type(getattr(trainer.optimizer, "optimizer", trainer.optimizer)).__name__
        if inner in ("LayerWiseDummyOptimizer", "Lomo", "AdaLomo"):
            raise Unsupported(f"optim={trainer.args.optim.value} updates the weights in the backward pass")
        scaler = trainer.accelerator.scaler
        return {
            "model": trainer.model,
            "optimizer": trainer.optimizer,
            "schedule": trainer.lr_scheduler,
            "scaler": scaler,
        }

    def _holders(self) -> dict[str, Holder]:
        trainer = self._trainer
        holders = {
            "trainer": Holder(trainer, ("_tr_loss", *SUMS, *BEGAN_AT), MANAGED),
            "trainer.state": Holder(
                trainer.state, PROGRESS + (INTERVALS if trainer.state.global_step else ()), ("log_history",)
            ),
        }
        # A model may complete its configuration in a forward pass, and the trainer saves that with the weights.
        if isinstance(config := getattr(trainer.model, "config", None), transformers.PretrainedConfig):
            holders["config"] = Holder(config, never=("dtype", "id2label", "label2id"))
        counts = Counter[str]()
        for callback in trainer.callback_handler.callbacks:
            exported = callback.state().get("attributes", {}) if hasattr(callback, "from_state") else None
            # The other callbacks of transformers only show and log, and what they have belongs to their process.
            if exported is not None or not type(callback).__module__.startswith(("transformers.", "seamark.")):
                counts[name := type(callback).__name__] += 1
                holders[name if counts[name] == 1 else f"{name} {counts[name]}"] = Holder(callback, exported or ())
        return holders

    def _frozen(self) -> list[torch.Tensor]:
        """Returns the weights that snapshots omit: a PEFT model's base, and TRL's inference-only models.

        An inference-only model that a callback holds is not omitted, because the callback may change it.
        """
        trainer, callbacks = self._trainer, self._trainer.callback_handler.callbacks
        of_callbacks = {id(value) for callback in callbacks for value in vars(callback).values()}
        others = (getattr(trainer, name, None) for name in NOT_TRAINED)
        models = [model for model in others if isinstance(model, torch.nn.Module) and id(model) not in of_callbacks]
        weights = [weight for model in models for weight in model.parameters()]
        adapters = set(getattr(trainer.model, "peft_config", ()))
        if adapters and not any(getattr(callback, "keep_frozen", False) for callback in callbacks):
            named = trainer.model.named_parameters()
            weights += [weight for name, weight in named if adapters.isdisjoint(name.split("."))]
        trained = {id(weight) for weight in trainer.model.parameters() if weight.requires_grad}
        trained |= {
            id(weight) for group in trainer.optimizer.param_groups for weight in group["params"] if not adapters
        }
        # A weight of FSDP1 is at times a shard and at times whole, so a new process could not compare it.
        kept = trained | FlatParameters([trainer.model, *models]).ids()
        return [weight for weight in weights if id(weight) not in kept]

    def _name(self) -> str:
        trainer = self._trainer
        kinds = {
            "FSDP1" if FlatParameters([trainer.model]) else "FSDP2": trainer.is_fsdp_enabled,
            "DDP": isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel),
            "PEFT": hasattr(trainer.model, "peft_config"),
        }
        if trainer.is_deepspeed_enabled:
            kinds[deepspeed_engine.name_of(trainer.deepspeed)] = True
        name = ", ".join([f"transformers {transformers.__version__}", *(kind for kind, used in kinds.items() if used)])
        return f"{type(trainer).__name__} ({name})"

    def _untested(self) -> dict[str, object]:
        trainer = self._trainer
        untested: dict[str, object] = {
            "this version of transformers": not OLDEST <= major_minor(transformers.__version__) <= NEWEST,
            "quantized weights": getattr(trainer.model, "is_quantized", False),
            "tensor or context parallelism": getattr(trainer.accelerator, "parallelism_config", None) is not None,
            "generation with vLLM": getattr(trainer, "use_vllm", False),
        }
        if trainer.is_deepspeed_enabled:
            untested |= deepspeed_engine.untested(trainer.deepspeed)
        return untested


class _Loader:
    """A proxy for the trainer's data loader that yields the resumable batches of one epoch."""

    def __init__(self, loader: Any, batches: Callable[[], Iterator[Any]]) -> None:
        self._loader, self._batches = loader, batches

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # A loop may set the sampler's epoch only for a DataLoader.
        kind: type = self._loader.__class__
        return kind

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


class _History:
    """The trainer's ``log_history`` as lines of JSON. A step converts only the new entries, however many there are."""

    def __init__(self) -> None:
        self._lines = bytearray(b"\n")
        self._count = 0

    def packed(self, entries: list[Any]) -> torch.Tensor:
        if len(entries) < self._count:
            self._lines, self._count = bytearray(b"\n"), 0
        new = [json.dumps(entry, default=_as_json).encode() + b"\n" for entry in entries[self._count :]]
        # A new array, because a snapshot may still refer to the old one.
        self._lines, self._count = self._lines + b"".join(new) if new else self._lines, len(entries)
        return torch.frombuffer(self._lines, dtype=torch.uint8)

    def load(self, packed: torch.Tensor, entries: list[Any]) -> None:
        self._lines = bytearray(packed.numpy().tobytes())
        entries[:] = map(json.loads, self._lines.splitlines()[1:])
        self._count = len(entries)


def _as_json(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)
