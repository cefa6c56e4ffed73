"""Resumes a Lightning ``Trainer`` after a failure.

    from seamark.integrations.lightning import AutoResume

    trainer = Trainer(max_epochs=10, devices=2, strategy="ddp", callbacks=[AutoResume()])

``seamark run --auto-resume`` does the same for an unchanged script. `fit` is for a function in ``seamark.Wrapper``: it
takes the same snapshots, but seeds each batch, and saves Lightning's own checkpoints.
"""

from __future__ import annotations

import inspect
import os
import pickle
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

try:
    from lightning.pytorch import Callback, LightningModule, Trainer
except ModuleNotFoundError:
    from pytorch_lightning import Callback, LightningModule, Trainer

from seamark._auto.adapters.attaching import attach
from seamark._auto.trainers.adapter import TrainerAdapter
from seamark._auto.trainers.lightning.data import go_to, has_random_order, set_order, states_of_loaders
from seamark._auto.trainers.lightning.loop import (
    fetcher_of,
    leave_finished_epoch,
    metrics_of,
    second_half_first,
    states_in,
    trained_batches,
)
from seamark._auto.trainers.lightning.snapshots import WithSeeds, why_not, with_own_loading
from seamark._auto.trainers.own_checkpoints.directories import directory_of, next_training, tell_of_continuing
from seamark._auto.trainers.own_checkpoints.first_checkpoint import check_first_checkpoint, has_restarted
from seamark._auto.trainers.own_checkpoints.framework_checkpoints import newest_of_lightning, outdated_of_lightning
from seamark._base.patching import wrapped
from seamark._checkpoint_files.saving import writing
from seamark._checks.callbacks import name_unsaved
from seamark._engine import save_schedule
from seamark._engine.training_run import TrainingRun
from seamark._state.encoding import to_bytes
from seamark._state.random_numbers import get_random_numbers, set_random_numbers
from seamark._torch import gpu
from seamark._torch.group import on_all_ranks
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.launched import rank_memory
from seamark._worker.stops.preemption import take_sigterm_back
from seamark.inprocess.call_wrapper import CallWrapper

KEEP = 2
"""The number of most recent checkpoints to keep."""
LOADING = 2**40
"""The offset added to a batch's number to derive the RNG seed for loading that batch."""
OWN = "seamark"
"""The key under which `fit` stores Seamark's data in its checkpoints."""
UNSAVED_CURE = "give a callback state_dict and load_state_dict, and a module on_save_checkpoint and on_load_checkpoint"

_torch_seeds: dict[str, int] = {}
"""torch's seed at the first start of each run. After an in-process restart, torch has the last batch's seed."""


class AutoResume(Callback):  # type: ignore[misc] # Lightning may not be installed
    """Enables ``seamark run --auto-resume`` for one trainer: ``Trainer(..., callbacks=[AutoResume()])``.

    Under torchrun or plain Python, running the same command again resumes from the checkpoints that Seamark writes to
    ``default_root_dir``.
    """

    def __new__(cls) -> Any:
        attach("seamark._auto.trainers.lightning.snapshots")
        other = getattr(sys.modules.get("pytorch_lightning"), "Callback", Callback)
        return super().__new__(cls if issubclass(cls, other) else _with_base(cls, other))  # type: ignore[arg-type]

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

    Args:
        trainer: a ``Trainer`` created inside the wrapped function.
        call: the `CallWrapper` passed to the wrapped function.
        model: the module to train.
        data: the positional arguments of ``trainer.fit`` after the module, such as a data loader. On resume, the
            epoch's completed batches are loaded again and discarded. A loader that has a ``state_dict`` and does not
            shuffle with a generator resumes from its state instead.
        directory: the checkpoint directory, on storage shared by all hosts. Defaults to ``seamark-checkpoints`` in the
            trainer's ``default_root_dir``. Later runs of the same job that use this directory each get a subdirectory.
        every: the number of optimizer steps between checkpoints.
        seed: the RNGs are reseeded for each batch from this seed, the batch number and the rank, so that a repeated
            step gives the same result. Defaults to the seed that the script has set, or 0.
        options: keyword arguments for ``trainer.fit``. Training starts from ``ckpt_path`` if ``directory`` has no
            checkpoint.

    Raises:
        ValueError: ``every`` is less than 1, or ``directory`` holds a run that did not start from ``ckpt_path``.
    """
    if every < 1:
        raise ValueError(f"every must be 1 or more, not {every}")
    training = next_training(call)
    place = Path(directory or Path(trainer.default_root_dir, "seamark-checkpoints"))
    # Makes the process group, which the trainer finds later. Some strategies need the module for that.
    trainer.strategy.connect(model)
    trainer.strategy.setup_environment()
    newest = None
    if trainer.is_global_zero:
        place = directory_of(training, call, place)
        newest = newest_of_lightning(place)
        given = options.get("ckpt_path")
        given = None if given == "last" else given
        check_first_checkpoint(place, newest, given, "ckpt_path", restarted=has_restarted(call))
    # All ranks have to begin with the same step, also if a host sees new files late.
    place, newest, own_seed = trainer.strategy.broadcast((place, newest, _own_seed(training)))
    with ExitStack() as stack:
        # What a script takes from a checkpoint by a hook of its own may be in no snapshot.
        can_have = on_all_ranks(rank_memory() is not None) and not why_not(trainer) and not with_own_loading(trainer)
        run = TrainingRun(call, save_schedule.FOR_FIT(every))
        attached = stack.enter_context(TrainerAdapter(None, run=run)) if can_have else None
        left_out = None
        # With manual optimization, snapshots count batches, and checkpoints count the steps of all optimizers.
        if run.prefers_snapshot(_step_of(newest) if newest and model.automatic_optimization else 0):
            left_out, options["ckpt_path"], newest = newest or options.get("ckpt_path"), None, None
        elif newest is not None:
            _continue_from(newest, trainer, model, options)
        continues = newest is not None
        callback = SeamarkCallback(call, place, every=every, seed=seed, continues=continues, own_seed=own_seed, run=run)
        if attached:
            stack.enter_context(WithSeeds(trainer, attached, callback, left_out).attached())
        with run.saving_at_sigterm(), callback.attached(trainer):
            trainer.fit(model, *data, **options)


def _step_of(checkpoint: Path) -> int:
    return int(checkpoint.stem.removeprefix("step_"))


def _continue_from(checkpoint: Path, trainer: Trainer, model: LightningModule, options: dict[str, Any]) -> None:
    options["ckpt_path"] = str(checkpoint)
    if "weights_only" in inspect.signature(trainer.fit).parameters:
        # Otherwise newer releases refuse hyperparameters that are not plain data, such as a path or a class.
        options.setdefault("weights_only", False)
    if trainer.is_global_zero:
        tell_of_continuing(_step_of(checkpoint), checkpoint)
        callbacks = (callback for callback in trainer.callbacks if not _saves_state(callback, Callback))
        name_unsaved(callbacks, UNSAVED_CURE, None if _saves_state(model, LightningModule) else model)


def _saves_state(thing: object, base: type) -> bool:
    return any(getattr(type(thing), hook) is not getattr(base, hook) for hook in ("state_dict", "on_save_checkpoint"))


def _with_work_at_epoch_start(trainer: Trainer, model: LightningModule) -> list[str]:
    """Returns the class names of the module and callbacks that override ``on_train_epoch_start``.

    Progress bars and monitors are excluded.
    """
    idle = Callback.on_train_epoch_start, LightningModule.on_train_epoch_start, SeamarkCallback.on_train_epoch_start
    kinds = (type(owner) for owner in (model, *trainer.callbacks) if owner is not trainer.progress_bar_callback)
    return [kind.__name__ for kind in kinds if kind.on_train_epoch_start not in idle and "Monitor" not in kind.__name__]


def _own_seed(training: str) -> int:
    """Returns the seed set by ``seed_everything`` or ``torch.manual_seed``, or 0 if the script set none.

    A seed that exceeds 32 bits is assumed to be the 64-bit seed that torch chooses by default.
    """
    seed = int(os.environ.get("PL_GLOBAL_SEED", _torch_seeds.setdefault(training, torch.initial_seed())))
    return seed if seed < 2**32 else 0


class SeamarkCallback(Callback):  # type: ignore[misc] # Lightning may not be installed
    """Reports progress and saves checkpoints, periodically and before a host leaves. `fit` adds it to the trainer.

    Lightning's loop has two halves: ``advance`` trains on a batch, and ``on_advance_end`` validates and steps the LR
    schedulers that depend on a metric. Checkpoints are written between the two, where Lightning has no hook. A resumed
    run starts with the second half, so it skips no validation and no end of an epoch.
    """

    def __init__(
        self,
        call: CallWrapper,
        directory: Path,
        *,
        every: int,
        seed: int | None,
        continues: bool = False,
        own_seed: int = 0,
        run: TrainingRun | None = None,
    ) -> None:
        self._call = call
        self._directory = directory
        self._run = run or TrainingRun(call, save_schedule.FOR_FIT(every))
        self._given_seed = seed
        self._seed = own_seed if seed is None else seed
        self._continues = continues
        """Whether the checkpoint that the trainer loads was written by this run."""
        self._loaded: Mapping[str, Any] = {}
        """Seamark's data from the loaded checkpoint, stored under the key `OWN`. Cleared when training starts."""
        self._own: dict[str, Any] = {}
        """Seamark's data for the checkpoint being written, stored under the key `OWN`."""
        self._placeless: list[Any] = []
        """The ModelCheckpoints for which the script has named no directory."""
        self._batches = 0
        """The number of batches that this rank has trained on, across all epochs."""
        self._step = 0
        """The number of completed optimizer steps."""
        self._saved = 0
        """The step of the last checkpoint."""
        self._first_epoch = 0
        """The epoch in which this process begins."""
        self._loaders: list[Mapping[str, Any]] = []
        """The states of the loaders in the checkpoint from which the training continues."""
        self._as_seeded = b""
        """The serialized RNG state at the start of the first batch."""
        self._fetcher: Any = None
        """Lightning's initial data fetcher, which held the loaders when training started."""
        self._is_shuffled = False
        """Whether a loader shuffles with a generator, in which case its state dict does not restore the order."""
        self._first_seed = self._seed
        self._hooks = ExitStack()

    @contextmanager
    def attached(self, trainer: Trainer) -> Iterator[None]:
        """Adds this callback to the trainer only while the context is active, as the script may reuse the trainer."""
        self._placeless = [
            callback for callback in trainer.checkpoint_callbacks if getattr(callback, "dirpath", "") is None
        ]
        trainer.callbacks.append(self)
        try:
            yield
        finally:
            trainer.callbacks.remove(self)
            self._hooks.close()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Installs the hooks in Lightning's fit loop, before the checkpoint is loaded."""
        fit_loop, hooks = trainer.fit_loop, self._hooks
        hooks.close()
        hooks.enter_context(wrapped(fit_loop, run=partial(self._run_loop, trainer)))
        hooks.enter_context(wrapped(fit_loop.epoch_loop, on_advance_end=partial(self._after_batch, trainer)))

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Adds Seamark's data to the checkpoints that this callback writes. The script's own are left unchanged."""
        checkpoint.update(self._own)

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: Mapping[str, Any]) -> None:
        """Reads the loader states and Seamark's data from a checkpoint, before the callbacks are restored."""
        self._loaders = states_in(checkpoint)
        self._loaded = checkpoint.get(OWN, {})
        if not self._continues:
            return
        if self._given_seed is None:
            # Checkpoints without a seed are from a release whose default was 0.
            self._seed = self._loaded.get("seed", 0)
            self.on_fit_start(trainer, pl_module)
        for callback in self._placeless:
            # Each new trainer logs to a new directory. With that one, the callback would forget its best checkpoint.
            callback.dirpath = checkpoint["callbacks"].get(callback.state_key, {}).get("dirpath", callback.dirpath)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Seeds the RNGs before the trainer requests its data, which the script may split at random."""
        self._set_random_numbers(trainer, -1)

    def _set_random_numbers(self, trainer: Trainer, number: int) -> None:
        # The ranks of a tensor-parallel group have the same data, and must draw the same numbers.
        sampling = trainer.distributed_sampler_kwargs or {}
        set_random_numbers(self._seed, number, sampling.get("rank", trainer.global_rank))

    def _run_loop(self, trainer: Trainer, run: Callable[[], None]) -> None:
        with second_half_first(trainer, self._loaded):
            run()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Sets up the counters and the data position before the first batch, both in a new run and on resume."""
        self._step = self._saved = trainer.global_step
        # Lightning's handler communicates, on this rank alone and between any two lines of the training.
        take_sigterm_back()
        self._batches, in_epoch = trained_batches(trainer)
        leave_finished_epoch(trainer)
        self._first_epoch = trainer.current_epoch
        if in_epoch and trainer.is_global_zero and (names := _with_work_at_epoch_start(trainer, pl_module)):
            tell_user(
                "training resumes in the middle of an epoch, and Lightning does not call on_train_epoch_start of "
                f"{', '.join(names)} again for that epoch. If the hook affects training, the result may differ"
            )
        self._begin_epoch(trainer)
        iter(fetcher_of(trainer))
        self._leave_out(trainer, in_epoch, self._loaders)
        self._loaders, self._loaded, self._fetcher = [], {}, fetcher_of(trainer)

    def _leave_out(self, trainer: Trainer, in_epoch: int, states: list[Mapping[str, Any]]) -> None:
        before_epoch, states = self._batches - in_epoch, [] if self._is_shuffled else states
        go_to(trainer, in_epoch, states, lambda taken: self._before_loading(trainer, before_epoch + taken))

    def allows_snapshots(self) -> bool:
        """Whether a new process that loads no checkpoint would have the same seed."""
        return self._seed == self._first_seed

    def position(self, trainer: Trainer) -> Any:
        """Returns the last checkpoint's step and the pickled loader states, for a snapshot.

        Such snapshots exist only in the job's own memory.
        """
        return self._saved, pickle.dumps([] if self._is_shuffled else states_of_loaders(trainer))

    def go_to(self, trainer: Trainer, position: Any, taken: int) -> None:
        """Restores the data position from a snapshot, after the trainer has restarted the epoch."""
        self._saved, states = position
        self._step, (self._batches, _) = trainer.global_step, trained_batches(trainer)
        self._leave_out(trainer, taken, pickle.loads(states))

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Seeds the sample order of a new epoch. Lightning does not call this hook when it resumes mid-epoch."""
        if trainer.current_epoch != self._first_epoch:
            self._begin_epoch(trainer)
        elif fetcher_of(trainer) is not self._fetcher:
            self._begin_epoch(trainer)
            iter(fetcher_of(trainer))

    def _begin_epoch(self, trainer: Trainer) -> None:
        """Seeds the RNGs and samplers for the epoch, before the loaders draw their worker seeds and sample order."""
        # Batches have positive numbers.
        self._set_random_numbers(trainer, -1 - trainer.current_epoch)
        self._is_shuffled = set_order(trainer, self._seed)

    def _before_loading(self, trainer: Trainer, batch: int) -> None:
        """Seeds the RNGs before this process loads a batch, except the first batch of an epoch."""
        self._set_random_numbers(trainer, LOADING + batch)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Seeds the RNGs for the batch."""
        self._set_random_numbers(trainer, self._batches)
        if self._batches == 0 and trainer.is_global_zero and self._given_seed is None:
            self._as_seeded = to_bytes(get_random_numbers())

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Counts the batch and reports progress. After the first batch, warns if reseeding affects the results."""
        if self._as_seeded and (has_random_order(trainer) or self._as_seeded != to_bytes(get_random_numbers())):
            tell_user(
                "the RNGs are reseeded for each batch from the script's seed, the batch and the rank, so random "
                "results differ from those of trainer.fit() without Seamark"
            )
        self._as_seeded = b""
        self._batches += 1
        self._call.ping()

    def _after_batch(self, trainer: Trainer, on_advance_end: Callable[[Any], None], fetcher: Any) -> None:
        # A checkpoint has no gradients that are still being accumulated.
        if trainer.global_step != self._step:
            self._step = trainer.global_step
            if self._run.must_save(self._step, self._saved):
                self._save(trainer)
        self._before_loading(trainer, self._batches)
        on_advance_end(fetcher)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reseeds the RNGs after validation, as a run that resumes from a later checkpoint would miss its draws."""
        self._before_loading(trainer, self._batches)

    def _save(self, trainer: Trainer) -> None:
        """Write a checkpoint. All ranks call this together."""
        metrics = [metrics_of(trainer)] * trainer.world_size
        if trainer.world_size > 1:
            dist.all_gather_object(metrics, metrics[0])
        loop = {"restarting": trainer.fit_loop.restarting, "should_stop": trainer.should_stop}
        self._own = {OWN: {"seed": self._seed, "metrics": metrics, **loop}}
        with wrapped(trainer.strategy, save_checkpoint=_write_is_no_hang):
            trainer.save_checkpoint(self._directory / f"step_{self._step:08}.ckpt")
        self._own, self._saved = {}, self._step
        self._run.after_save(self._step, self._directory)
        if trainer.is_global_zero:
            with writing():
                for old in outdated_of_lightning(self._directory, KEEP):
                    trainer.strategy.remove_checkpoint(old)
        self._run.stop_if_asked(self._step)


def _write_is_no_hang(save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Runs the strategy's checkpoint write exempt from hang timeouts.

    The script's hooks before the write are not exempt, because they may really hang.
    """
    gpu.synchronize()
    with writing():
        save(*args, **kwargs)
