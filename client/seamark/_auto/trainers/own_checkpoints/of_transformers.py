"""Chooses the checkpoint of transformers' ``Trainer`` from which the function ``train`` continues."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerState, TrainingArguments
from transformers.trainer_utils import TrainOutput

from seamark._auto.adapters.attaching import attaching, refuse
from seamark._auto.trainers.own_checkpoints.continuing import ContinuingAdapter
from seamark._auto.trainers.own_checkpoints.framework_checkpoints import (
    is_torn,
    newest_of_trainer,
)
from seamark._auto.trainers.transformers import TrainerLoop, load_weights, why_not
from seamark._base.patching import replaced, wrapped
from seamark._torch.group import of_rank, own_rank


def train_or_continue(trainer: Trainer, options: dict[str, Any]) -> Any:
    """Returns ``trainer.train(**options)``, resumed from Seamark's state or the trainer's newest checkpoint."""
    args = trainer.args
    with contextlib.ExitStack() as stack:
        adapter = ContinuingAdapter(Path(args.output_dir), f"{args.max_steps} steps, {args.num_train_epochs} epochs")
        stack.enter_context(adapter)
        if adapter.run.training.earlier_uses:
            stack.enter_context(replaced(args, output_dir=str(adapter.checkpoints)))
        with attaching():
            refuse(why_not(trainer, is_trial=options.get("trial") is not None))
            stack.enter_context(TrainerLoop(trainer, adapter).attached())

        def after_save(on_save: Any, *arguments: Any, **named: Any) -> Any:
            if not adapter.lifecycle.is_stepping:
                adapter.report_checkpoint(trainer.state.global_step)
            return on_save(*arguments, **named)

        stack.enter_context(wrapped(trainer.callback_handler, on_save=after_save))
        output = _train(trainer, adapter, options)
        adapter.finish(has_checkpoint=(adapter.checkpoints / f"checkpoint-{trainer.state.global_step}").is_dir())
        return output


def _train(trainer: Trainer, adapter: ContinuingAdapter, options: dict[str, Any]) -> Any:
    newest = None
    given = options.get("resume_from_checkpoint")
    if own_rank() == 0:
        newest = newest_of_trainer(adapter.checkpoints)
        given = _first_checkpoint(adapter, given)
        adapter.check_start(newest, None if given is True else given, "resume_from_checkpoint")
    # All ranks have to begin with the same step, also if a host sees new files late.
    newest, given, is_final = of_rank(0, (newest, given, adapter.has_final_checkpoint))
    has_final_state = adapter.has_state and adapter.run.training.has_ended
    if adapter.run.has_snapshot_in_memory or has_final_state:
        given = None
    elif newest is not None:
        state = TrainerState.load_from_json(str(newest / "trainer_state.json"))
        if not adapter.has_state:
            adapter.tell_of_continuing(state.global_step, newest)
        _restore_callbacks(trainer, state)
        # A callback may have stopped the run before the end that its arguments name.
        if is_final or (_has_ended(state, trainer.args) and not adapter.has_state):
            return _load_trained(trainer, state, newest)
        given = None if _has_ended(state, trainer.args) else str(newest)
    elif adapter.has_state:
        given = None
    return trainer.train(**options | {"resume_from_checkpoint": given})


def _first_checkpoint(adapter: ContinuingAdapter, given: Any) -> Any:
    """Returns the checkpoint from which a run without any of its own starts, if the script passes ``given``."""
    if is_torn(given, adapter.checkpoints):
        return None
    earlier_uses = adapter.run.training.earlier_uses
    if given is not True or not earlier_uses:
        return given or None
    # The script wants to go on from the run before this one.
    named = adapter.checkpoints.parent
    earlier = [*(named / f"training-{number}" for number in range(earlier_uses, 1, -1)), named]
    return next((str(found) for found in map(newest_of_trainer, earlier) if found), None)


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


def _load_trained(trainer: Trainer, state: TrainerState, newest: Path) -> TrainOutput:
    """Loads the result of a finished run from its checkpoint, as ``trainer.train`` might run an extra step."""
    state.is_local_process_zero = trainer.is_local_process_zero()
    state.is_world_process_zero = trainer.is_world_process_zero()
    trainer.state = state
    best = state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
    load_weights(trainer, best if best and Path(best).is_dir() else str(newest))
    return TrainOutput(state.global_step, 0.0, {})
