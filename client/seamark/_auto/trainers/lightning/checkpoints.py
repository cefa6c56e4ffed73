"""Lightning's own checkpoints in the directory of the function ``fit``.

One is written after the last step, so that a later job can extend the run. A trainer that can't have snapshots also
gets them periodically. Lightning's loop has two halves: ``advance`` trains on a batch, and ``on_advance_end`` validates
and steps the LR schedulers that depend on a metric. Periodic checkpoints are written between the two, and a resumed
run starts with the second half, so it skips no validation and no end of an epoch.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from seamark._auto.adapters.attaching import attaching, refuse
from seamark._auto.trainers.lightning import loop as inside
from seamark._auto.trainers.lightning import seeding
from seamark._auto.trainers.lightning.data import generators_of
from seamark._auto.trainers.lightning.snapshots import FitLoop, why_not
from seamark._auto.trainers.own_checkpoints.continuing import ContinuingAdapter
from seamark._auto.trainers.own_checkpoints.framework_checkpoints import newest_of_lightning, outdated_of_lightning
from seamark._base.patching import wrapped
from seamark._checkpoint_files.saving import writing
from seamark._engine.save_schedule import FOR_FIT
from seamark._migrations.run import seed_of_fit
from seamark._state.random_numbers import set_random_numbers
from seamark._torch import gpu
from seamark._torch.group import gather, of_rank, own_rank

KEEP = 2
"""The number of most recent checkpoints to keep."""
NOTES = "seamark"
"""The key of Seamark's data in a checkpoint."""


def _script_has_seed() -> bool:
    # By default torch chooses a seed of 64 bits.
    return "PL_GLOBAL_SEED" in os.environ or torch.initial_seed() < 2**32


class ContinuedFit:
    """Protects one ``trainer.fit`` call with a `FitLoop`, and continues from a checkpoint if Seamark has no state.

    Args:
        trainer: the trainer, with its module and process group set up.
        directory, every, seed: as in ``fit``.
    """

    def __init__(self, trainer: Any, directory: Path, every: int, seed: int | None) -> None:
        self._trainer = trainer
        self._every = every
        self._seed = seed
        length = f"{trainer.max_steps} steps, {trainer.max_epochs} epochs"
        self._adapter = ContinuingAdapter(directory, length, FOR_FIT(every))
        self._loop: FitLoop | None = None
        self._newest = of_rank(0, newest_of_lightning(self._adapter.checkpoints) if own_rank() == 0 else None)
        self._saved_step = int(self._newest.stem.removeprefix("step_")) if self._newest else 0
        self._step_before_batch = sys.maxsize
        self._seed_note = f"seed of the batches {self._adapter.run.training.earlier_uses + 1}"
        self._seed_of_batches: int | None = of_rank(0, self._adapter.recorded.notes.get(self._seed_note))
        """The seed of a run that has begun without snapshots (`seeding`); None for any other."""
        self._placeless = [each for each in trainer.checkpoint_callbacks if getattr(each, "dirpath", "") is None]
        """The ModelCheckpoints for which the script has named no directory."""
        self._notes: Mapping[str, Any] = {}
        """Seamark's data in the checkpoint from which the run continues."""
        self._loader_states: list[Mapping[str, Any]] | None = None
        """The states of the loaders in that checkpoint, until the first batch. None if there is no such checkpoint."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Installs the hooks in the trainer while the context is active."""
        trainer = self._trainer
        with self._adapter, contextlib.ExitStack() as hooks:
            # The trainer has yet to request its data, which the script may split at random.
            self._adapter.run.training.repeat_random_numbers()
            reason = why_not(trainer)
            with attaching():
                refuse(reason)
                self._loop = FitLoop(trainer, self._adapter)
                hooks.enter_context(self._loop.attached())
            if reason and self._seed_of_batches is None:
                self._seed_of_batches = of_rank(0, self._chosen_seed())
            hooks.enter_context(inside.without_sigterm_handler(trainer))
            hooks.enter_context(inside.choosing_checkpoint(trainer, self._choose))
            hooks.enter_context(inside.loading_all_of(trainer, str(self._newest), self._read))
            hooks.enter_context(wrapped(trainer.fit_loop, run=self._run))
            hooks.enter_context(
                wrapped(trainer.fit_loop.epoch_loop, advance=self._advance, on_advance_end=self._end_batch)
            )
            yield

    def seed_random_numbers(self) -> None:
        """Seeds the RNGs with the given seed, or with 0 if the script has set none. Otherwise they stay as they are."""
        if self._seed_of_batches is not None:
            set_random_numbers(self._seed_of_batches, -1, self._data_rank())
        elif self._seed is not None or not _script_has_seed():
            set_random_numbers(self._chosen_seed(), -1, self._data_rank())

    def _chosen_seed(self) -> int:
        if self._seed is not None:
            return self._seed
        return int(torch.initial_seed()) if _script_has_seed() else 0

    def before_batch(self) -> None:
        """Seeds the batch that is about to be trained on, if the run has begun with such seeds."""
        if self._seed_of_batches is not None:
            seeding.seed_batch(self._trainer, self._seed_of_batches, self._data_rank())

    def _data_rank(self) -> int:
        # The ranks of a tensor-parallel group have the same data, and must draw the same numbers.
        sampling = self._trainer.distributed_sampler_kwargs or {}
        return int(sampling.get("rank", self._trainer.global_rank))

    # --- a resume ------------------------------------------------------------------------------------------

    def _choose(self, given: Any) -> Any:
        if own_rank() == 0:
            self._adapter.check_start(self._newest, None if given == "last" else given, "ckpt_path")
        return str(self._newest) if self._newest else given

    def _read(self, checkpoint: Mapping[str, Any]) -> None:
        assert self._newest is not None
        self._notes = checkpoint.get(NOTES, {})
        self._loader_states = inside.states_in(checkpoint)
        stored_seed = seed_of_fit(self._notes)
        if stored_seed is not None:
            self._seed_of_batches = stored_seed
        if own_rank() == 0:
            # A process that resumes from a snapshot reads no checkpoint.
            self._adapter.recorded.note(self._seed_note, self._seed_of_batches)
        self.seed_random_numbers()
        for callback in self._placeless:
            # Restore dirpath: ModelCheckpoint forgets its best checkpoint if the directory changes.
            callback.dirpath = checkpoint["callbacks"].get(callback.state_key, {}).get("dirpath", callback.dirpath)
        self._adapter.tell_of_continuing(self._saved_step, self._newest)

    def _run(self, run: Callable[[], None]) -> None:
        trainer = self._trainer
        has_ended = self._notes.get("has_ended", False)
        if has_ended:
            inside.restore_loop(trainer, self._notes)
        with inside.second_half_first(trainer, {} if has_ended else self._notes):
            run()
        # A trial of a few steps leaves nothing from which the real run would continue.
        is_worth_saving = trainer.global_step >= self._every or self._newest is not None
        if is_worth_saving and trainer.global_step > self._saved_step:
            self._save(has_ended=True)
        self._adapter.finish(has_checkpoint=is_worth_saving)

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        seed = self._seed_of_batches
        is_first_of_epoch = inside.next_batch_index(self._trainer) == 0
        if self._loader_states is not None or (seed is not None and is_first_of_epoch):
            self._skip_trained_batches(self._loader_states or [])
            self._loader_states = None
        if seed is not None and not is_first_of_epoch:
            seeding.seed_loading(self._trainer, seed, self._data_rank())
        self._step_before_batch = self._trainer.global_step
        advance(fetcher)

    def _skip_trained_batches(self, states: list[Mapping[str, Any]]) -> None:
        """Starts the loaders again at the next batch. Lightning would give them the epoch's first batches twice."""
        trainer = self._trainer
        fetcher = inside.fetcher_of(trainer)
        loaders = inside.combined_loader_of(trainer.fit_loop).flattened
        trained = inside.next_batch_index(trainer)
        if self._seed_of_batches is not None:
            seeding.seed_epoch(trainer, self._seed_of_batches, self._data_rank())
        iter(fetcher)
        if not trained:
            return
        if len(states) == len(loaders) and not generators_of(trainer):
            for loader, state in zip(loaders, states, strict=True):
                loader.load_state_dict(state)
            iter(fetcher)
            inside.set_fetched(trainer, trained)
        elif self._loop and self._loop.is_on:
            self._loop.skip_batches(trained)
        else:
            for _ in range(trained):
                next(fetcher)

    # --- checkpoints ---------------------------------------------------------------------------------------

    def _end_batch(self, on_advance_end: Callable[..., None], *arguments: Any) -> None:
        if not (self._loop and self._loop.is_on):
            self._adapter.run.call.ping()
            # A checkpoint has no gradients that are still being accumulated.
            has_updated = self._trainer.global_step > self._step_before_batch
            if has_updated and self._trainer.global_step >= self._saved_step + self._every:
                self._save(has_ended=False)
                self._adapter.report_checkpoint(self._saved_step)
        on_advance_end(*arguments)

    def _save(self, *, has_ended: bool) -> None:
        """Writes a checkpoint. All ranks call this together."""
        trainer = self._trainer
        directory = self._adapter.checkpoints
        notes = {
            "has_ended": has_ended,
            "metrics": gather(inside.metrics_of(trainer)),
            "restarting": trainer.fit_loop.restarting,
            "seed": None if has_ended else self._seed_of_batches,
            "should_stop": trainer.should_stop,
        }

        def write(save: Callable[..., None], checkpoint: dict[str, Any], *more: Any, **named: Any) -> None:
            gpu.synchronize()
            # The script's hooks before the write are not exempt from hang timeouts, because they may really hang.
            with writing():
                save(checkpoint | {NOTES: notes}, *more, **named)

        with wrapped(trainer.strategy, save_checkpoint=write):
            trainer.save_checkpoint(directory / f"step_{trainer.global_step:08}.ckpt")
        self._saved_step = trainer.global_step
        if trainer.is_global_zero:
            with writing():
                for outdated in outdated_of_lightning(directory, KEEP):
                    trainer.strategy.remove_checkpoint(outdated)
