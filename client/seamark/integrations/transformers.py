"""Resumes a ``transformers.Trainer`` after a failure.

    from seamark.integrations.transformers import AutoResume

    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[AutoResume()])

``seamark run --auto-resume`` does the same for an unchanged script. `train` is for a function in ``seamark.Wrapper``:
it takes the same snapshots, but saves only the trainer's own checkpoints.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import TrainOutput

from seamark._auto.trainers.adapter import TrainerAdapter
from seamark._auto.trainers.own_checkpoints.directories import directory_of, next_training, tell_of_continuing
from seamark._auto.trainers.own_checkpoints.first_checkpoint import check_first_checkpoint, has_restarted
from seamark._auto.trainers.own_checkpoints.framework_checkpoints import (
    is_torn,
    newest_of_trainer,
    remove_torn_random_state,
)
from seamark._auto.trainers.transformers import AutoResume as AutoResume
from seamark._auto.trainers.transformers import TrainerLoop, load_weights, why_not
from seamark._checks.callbacks import name_unsaved
from seamark._engine.training_run import TrainingRun
from seamark._worker.connection.notices import tell_user
from seamark.inprocess.call_wrapper import CallWrapper

ENDED = "ended.txt"
"""The file that names the final step's checkpoint, until the next job starts.

It is needed because a callback may have stopped training early.
"""
UNSAVED_CURE = "make the callback an ExportableState, or save its tensors in on_save and load them in on_train_begin"


def train(trainer: Trainer, call: CallWrapper, **options: Any) -> Any:
    """Runs ``trainer.train``, resuming from the latest snapshot or the latest checkpoint in ``output_dir``, if any.

    Later runs of the same job that use the same ``output_dir`` each save their checkpoints in a subdirectory.

    Args:
        trainer: a ``Trainer`` created inside the wrapped function. Its arguments set the checkpoint strategy and
            interval.
        call: the `CallWrapper` passed to the wrapped function.
        options: keyword arguments for ``trainer.train``. Training starts from ``resume_from_checkpoint`` if
            ``output_dir`` has no checkpoint.

    Returns:
        The result of ``trainer.train``. It has no metrics if training had already finished before a failure.

    Raises:
        ValueError: ``save_only_model`` is set, so checkpoints lack the optimizer state, or ``output_dir`` holds a run
            that did not start from ``resume_from_checkpoint``.
    """
    if trainer.args.save_only_model:
        raise ValueError("save_only_model=True: a run can't resume without its optimizer state. Set it to False")
    training, named = next_training(call), trainer.args.output_dir
    directory = _as_on_rank_0(directory_of(training, call, Path(named)) if trainer.is_world_process_zero() else None)
    if directory != Path(named):
        trainer.args.output_dir = str(directory)
        if options.get("resume_from_checkpoint") is True:
            # The script wants to go on from the training before this one.
            options["resume_from_checkpoint"] = _as_on_rank_0(_newest_before(directory))
    trainer.add_callback(callback := SeamarkCallback(call))
    try:
        with contextlib.ExitStack() as stack:
            if not why_not(trainer, is_trial=options.get("trial") is not None):
                attached = stack.enter_context(TrainerAdapter(None, run=callback._run))
                stack.enter_context(TrainerLoop(trainer, attached, is_named=False).attached())
            return _train(trainer, call, directory, options, callback._run)
    finally:
        trainer.remove_callback(callback)
        trainer.args.output_dir = named


def _as_on_rank_0(value: Any) -> Any:
    if dist.is_initialized():
        dist.broadcast_object_list(sent := [value], 0)
        return sent[0]
    return value


def _newest_before(directory: Path) -> str | None:
    """Returns the newest checkpoint of the earlier runs that used the same ``output_dir``, or None."""
    number = int(directory.name.rpartition("-")[2])
    earlier = [*(directory.with_name(f"training-{index}") for index in range(number - 1, 1, -1)), directory.parent]
    return next((str(found) for found in map(newest_of_trainer, earlier) if found), None)


def _train(trainer: Trainer, call: CallWrapper, directory: Path, options: dict[str, Any], run: TrainingRun) -> Any:
    if is_torn(options.get("resume_from_checkpoint"), directory):
        del options["resume_from_checkpoint"]
    found: tuple[Path | None, bool] = (None, False)
    if trainer.is_world_process_zero():
        newest = newest_of_trainer(directory)
        given = options.get("resume_from_checkpoint")
        # True stands for the newest checkpoint.
        given = None if isinstance(given, bool) else given
        restarted = has_restarted(call)
        check_first_checkpoint(directory, newest, given, "resume_from_checkpoint", restarted=restarted)
        if not restarted:
            (directory / ENDED).unlink(missing_ok=True)
        found = newest, newest is not None and _ended_at(directory) == newest.name
    # All ranks have to begin with the same step, also if a host sees new files late.
    newest, stopped = _as_on_rank_0(found)
    if run.prefers_snapshot(int(newest.name.rpartition("-")[2]) if newest else 0):
        options["resume_from_checkpoint"] = None
    elif newest is not None:
        remove_torn_random_state(newest, trainer.args.process_index)
        state = TrainerState.load_from_json(str(newest / "trainer_state.json"))
        if trainer.is_world_process_zero():
            tell_of_continuing(state.global_step, newest)
            tell_user("in a resumed run, the trainer's train_loss leaves out the steps before the resume")
            callbacks = trainer.callback_handler.callbacks
            name_unsaved((callback for callback in callbacks if not hasattr(callback, "from_state")), UNSAVED_CURE)
        _restore_callbacks(trainer, state)
        if stopped or _has_ended(state, trainer.args):
            return _load_trained(trainer, state, newest)
        options["resume_from_checkpoint"] = str(newest)
    with run.saving_at_sigterm():
        return trainer.train(**options)


def _restore_callbacks(trainer: Trainer, state: TrainerState) -> None:
    """Restores callback states, such as the early stopping counter. The trainer does so only on request."""
    for name, saved in (getattr(state, "stateful_callbacks", None) or {}).items():
        callbacks = [candidate for candidate in trainer.callback_handler.callbacks if type(candidate).__name__ == name]
        for callback, entry in zip(callbacks, saved if isinstance(saved, list) else [saved], strict=False):
            for attribute, value in entry.get("attributes", {}).items():
                setattr(callback, attribute, value)


def _has_ended(state: TrainerState, arguments: TrainingArguments) -> bool:
    if arguments.max_steps > 0:
        return bool(state.global_step >= arguments.max_steps)
    return bool(state.epoch >= arguments.num_train_epochs)


def _ended_at(directory: Path) -> str:
    """The name of the checkpoint of the last step; empty if the training has not ended."""
    note = directory / ENDED
    return note.read_text() if note.exists() else ""


def _load_trained(trainer: Trainer, state: TrainerState, newest: Path) -> TrainOutput:
    """Loads the result of a finished run from its checkpoint, as ``trainer.train`` might run an extra step."""
    state.is_local_process_zero = trainer.is_local_process_zero()
    state.is_world_process_zero = trainer.is_world_process_zero()
    trainer.state = state
    best = state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
    load_weights(trainer, best if best and Path(best).is_dir() else str(newest))
    return TrainOutput(state.global_step, 0.0, {})


class SeamarkCallback(TrainerCallback):  # type: ignore[misc] # transformers has no type for it
    """Reports each step, and saves a checkpoint when a host of the job goes away. `train` adds it to the trainer."""

    def __init__(self, call: CallWrapper) -> None:
        self._call, self._run = call, TrainingRun(call, schedule=None)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Reports progress after each optimizer step, and requests a checkpoint if the job needs one."""
        self._call.ping()
        # A training that continued from there would leave out the evaluation at the end of this epoch.
        is_before_evaluation = args.eval_strategy == "epoch" and float(state.epoch).is_integer()
        if self._run.must_save(state.global_step) and not is_before_evaluation:
            control.should_save = True

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Requests a checkpoint if the job is stopping. Called before the epoch's evaluation."""
        control.should_save = control.should_save or self._run.stops

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Reports the checkpoint, and exits if asked to stop. Called on each rank after it has written its part."""
        self._run.after_save(state.global_step, Path(args.output_dir))
        self._run.stop_if_asked(state.global_step)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Records that training has finished, by writing the final checkpoint's name to `ENDED`."""
        if state.is_world_process_zero:
            Path(args.output_dir, ENDED).write_text(f"checkpoint-{state.global_step}")
