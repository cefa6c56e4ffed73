"""Continues the training of a ``transformers.Trainer`` after a fault.

    from seamark.integrations.transformers import train

    @seamark.Wrapper()
    def main(call: seamark.CallWrapper) -> None:
        trainer = Trainer(model, TrainingArguments("out", save_steps=100), train_dataset=data)
        train(trainer, call)  # instead of trainer.train()

The training continues from the newest complete checkpoint of the trainer.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import TrainOutput

from seamark.inprocess.call_wrapper import CallWrapper
from seamark.integrations.first_checkpoint import check_first_checkpoint, has_restarted
from seamark.integrations.preemption import a_rank_has_to_end, end_if_told, sigterm_asks_to_save
from seamark.integrations.saved_steps import is_torn, newest_of_trainer, remove_torn_random_state
from seamark.notices import report_found, report_save, tell_user

log = logging.getLogger("seamark")

ENDED = "ended.txt"
"""Names the checkpoint of the last step, until the next job begins: a callback may have stopped the training early."""


def train(trainer: Trainer, call: CallWrapper, **options: Any) -> Any:
    """Train from the newest checkpoint in the trainer's ``output_dir``, or from the start if there is none.

    Args:
        trainer: made in the wrapped function, with the strategy and the interval of its checkpoints.
        call: what the wrapped function received.
        options: further arguments of ``trainer.train``. The training begins with its ``resume_from_checkpoint`` if
            ``output_dir`` has no checkpoint.

    Returns:
        What ``trainer.train`` returns. If the training had ended before a fault, there are no metrics.

    Raises:
        ValueError: checkpoints have no optimizer (``save_only_model``), or ``output_dir`` has a training that did not
            begin with ``resume_from_checkpoint``.
    """
    if trainer.args.save_only_model:
        raise ValueError("save_only_model=True: a training can't continue without its optimizer. Set it to False")
    trainer.add_callback(SeamarkCallback(call))
    directory = Path(trainer.args.output_dir)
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
    if dist.is_initialized():
        # All ranks have to begin with the same step, also if a host sees new files late.
        dist.broadcast_object_list(sent := [found], 0)
        found = sent[0]
    newest, stopped = found
    if newest is not None:
        remove_torn_random_state(newest, trainer.args.process_index)
        state = TrainerState.load_from_json(str(newest / "trainer_state.json"))
        if trainer.is_world_process_zero():
            report_found(directory, state.global_step)
            # After a fault that is expected, and a job may have many.
            (log.warning if has_restarted(call) else tell_user)(f"the training continues from {newest}")
        if stopped or _has_ended(state, trainer.args):
            return _load_trained(trainer, state, newest)
        options["resume_from_checkpoint"] = str(newest)
    with sigterm_asks_to_save():
        return trainer.train(**options)


def _has_ended(state: TrainerState, arguments: TrainingArguments) -> bool:
    if arguments.max_steps > 0:
        return bool(state.global_step >= arguments.max_steps)
    return bool(state.epoch >= arguments.num_train_epochs)


def _ended_at(directory: Path) -> str:
    """The name of the checkpoint of the last step; empty if the training has not ended."""
    note = directory / ENDED
    return note.read_text() if note.exists() else ""


def _load_trained(trainer: Trainer, state: TrainerState, newest: Path) -> TrainOutput:
    """Do what is left of a training whose last checkpoint is complete. ``trainer.train`` might add a step."""
    state.is_local_process_zero = trainer.is_local_process_zero()
    state.is_world_process_zero = trainer.is_world_process_zero()
    trainer.state = state
    best = state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
    trainer._load_from_checkpoint(best if best and Path(best).is_dir() else str(newest))
    return TrainOutput(state.global_step, 0.0, {})


class SeamarkCallback(TrainerCallback):  # type: ignore[misc] # transformers has no type for it
    """Reports each step, and saves a checkpoint when a host of the job goes away. `train` adds it to the trainer."""

    def __init__(self, call: CallWrapper) -> None:
        self._call = call
        self._a_host_goes_away = False

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Called after each step of the optimizer."""
        self._call.ping()
        if a_rank_has_to_end():
            self._a_host_goes_away = control.should_save = True

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Called on each rank when it has written its part of a checkpoint."""
        self._call.saved(state.global_step)
        if state.is_world_process_zero:
            report_save(Path(args.output_dir), state.global_step)
        if self._a_host_goes_away:
            self._a_host_goes_away = False
            if dist.is_initialized():
                # The end of this rank would interrupt the others while they write.
                dist.barrier()
            end_if_told(state.global_step)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Called after the last step."""
        if state.is_world_process_zero:
            Path(args.output_dir, ENDED).write_text(f"checkpoint-{state.global_step}")
