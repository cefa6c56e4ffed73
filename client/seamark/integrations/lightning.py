"""Resumes a Lightning ``Trainer`` after a failure.

    from seamark.integrations.lightning import AutoResume

    trainer = Trainer(max_epochs=10, devices=2, strategy="ddp", callbacks=[AutoResume()])

``seamark run --auto-resume`` does the same for an unchanged script, and `fit` for a function in ``seamark.Wrapper``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

try:
    from lightning.pytorch import Callback, LightningModule, Trainer
except ModuleNotFoundError:
    from pytorch_lightning import Callback, LightningModule, Trainer

from seamark._auto.adapters.attaching import attach
from seamark._auto.trainers.lightning.checkpoints import ContinuedFit
from seamark.inprocess.call_wrapper import CallWrapper


class AutoResume(Callback):  # type: ignore[misc] # Lightning may not be installed
    """Enables ``seamark run --auto-resume`` for one trainer: ``Trainer(..., callbacks=[AutoResume()])``.

    Under torchrun or plain Python, running the same command again resumes from the checkpoints that Seamark writes to
    ``default_root_dir``.
    """

    def __new__(cls, *_: Any, **__: Any) -> Any:
        attach("seamark._auto.trainers.lightning.snapshots")
        other = getattr(sys.modules.get("pytorch_lightning"), "Callback", Callback)
        return super().__new__(cls if issubclass(cls, other) else _with_base(cls, other))  # type: ignore[arg-type]

    def __init__(self) -> None:
        super().__init__()

    def __reduce__(self) -> Any:
        return AutoResume, ()


@cache
def _with_base(kind: type, base: type) -> Any:
    """Returns a subclass of both ``kind`` and ``base``.

    If both Lightning packages are installed, a trainer accepts only callbacks from its own package.
    """
    return type(kind.__name__, (kind, base), {})


def fit(
    trainer: Trainer,
    call: CallWrapper,
    model: LightningModule,
    *data: Any,
    directory: str | Path = "",
    every: int = 100,
    seed: int | None = None,
    **options: Any,
) -> None:
    """Runs ``trainer.fit``, resuming from the latest snapshot or the latest checkpoint in ``directory``, if any.

    It protects the trainer as `AutoResume` does, so the result is that of ``trainer.fit``. A run of at least ``every``
    steps also leaves a Lightning checkpoint of its end in ``directory``, from which a later job continues.

    Args:
        trainer: a ``Trainer`` created inside the wrapped function.
        call: the `CallWrapper` passed to the wrapped function.
        model: the module to train.
        data: the positional arguments of ``trainer.fit`` after the module, such as a data loader.
        directory: the checkpoint directory, on storage shared by all hosts. Defaults to ``seamark-checkpoints`` in the
            trainer's ``default_root_dir``. Later runs of the same job that use this directory each get a subdirectory.
        every: the least number of optimizer steps between checkpoints.
        seed: seeds the RNGs once, together with the rank, before the trainer requests its data. By default they
            continue as the script has seeded them, and a script without a seed gets 0.
        options: keyword arguments for ``trainer.fit``. Training starts from ``ckpt_path`` if ``directory`` has no
            checkpoint.

    Raises:
        ValueError: ``every`` is less than 1, or ``directory`` holds a run that did not start from ``ckpt_path``.
    """
    place = Path(directory or Path(trainer.default_root_dir, "seamark-checkpoints"))
    with SeamarkCallback(call, place, every=every, seed=seed).attached(trainer):
        trainer.fit(model, *data, **options)


class SeamarkCallback(AutoResume):
    """An `AutoResume` with the directory, the interval and the seed of `fit`, which adds it to the trainer.

    It finds out by itself whether the run continues, and ignores further keyword arguments.
    """

    def __init__(self, call: CallWrapper, directory: Path, *, every: int, seed: int | None, **_: Any) -> None:
        if every < 1:
            raise ValueError(f"every must be 1 or more, not {every}")
        self._directory = Path(directory)
        self._every = every
        self._seed = seed
        self._fit: ContinuedFit | None = None

    @contextmanager
    def attached(self, trainer: Trainer) -> Iterator[None]:
        """Adds this callback to the trainer only while the context is active, as the script may reuse the trainer."""
        trainer.callbacks.append(self)
        try:
            yield
        finally:
            trainer.callbacks.remove(self)

    @contextmanager
    def _protecting(self, trainer: Trainer) -> Iterator[None]:
        """Protects one ``trainer.fit`` call. The adapter enters this once the trainer has its process group."""
        self._fit = ContinuedFit(trainer, self._directory, self._every, self._seed)
        try:
            with self._fit.attached():
                yield
        finally:
            self._fit = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Applies the seed."""
        if self._fit:
            self._fit.seed_random_numbers()

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Lets a run that has begun with a seed for each batch keep those seeds."""
        if self._fit:
            self._fit.before_batch()
