"""Resumes a ``transformers.Trainer`` after a failure.

    from seamark.integrations.transformers import AutoResume

    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[AutoResume()])

``seamark run --auto-resume`` does the same for an unchanged script, and `train` for a function in ``seamark.Wrapper``.
"""

from __future__ import annotations

from typing import Any

from transformers import Trainer

from seamark._auto.trainers.own_checkpoints.of_transformers import train_or_continue
from seamark._auto.trainers.transformers import AutoResume as AutoResume
from seamark.inprocess.call_wrapper import CallWrapper


def train(trainer: Trainer, call: CallWrapper, **options: Any) -> Any:
    """Runs ``trainer.train``, resuming from the latest snapshot or the latest checkpoint in ``output_dir``, if any.

    It protects the trainer as `AutoResume` does, so the result is that of ``trainer.train``. Later runs of the same job
    that use the same ``output_dir`` each save their checkpoints in a subdirectory.

    Args:
        trainer: a ``Trainer`` created inside the wrapped function. Its arguments say when it writes its own
            checkpoints.
        call: the `CallWrapper` passed to the wrapped function.
        options: keyword arguments for ``trainer.train``. Training starts from ``resume_from_checkpoint`` if
            ``output_dir`` has no checkpoint.

    Returns:
        The result of ``trainer.train``. It has no metrics if only the checkpoint of a finished run was loaded.

    Raises:
        ValueError: ``save_only_model`` is set, so checkpoints lack the optimizer state, or ``output_dir`` holds a run
            that did not start from ``resume_from_checkpoint``.
    """
    if trainer.args.save_only_model:
        raise ValueError("save_only_model=True: a run can't resume without its optimizer state. Set it to False")
    callback = SeamarkCallback(call)
    trainer.add_callback(callback)
    try:
        return train_or_continue(trainer, options)
    finally:
        trainer.remove_callback(callback)


class SeamarkCallback(AutoResume):
    """An `AutoResume` that reports each step, even of a trainer that can't have snapshots. `train` adds it."""

    def __init__(self, call: CallWrapper) -> None:
        super().__init__()
        self._call = call

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Reports progress after each optimizer step."""
        self._call.ping()
