"""Snapshots in the loop of a framework. The framework's hooks call this, on all ranks together::

    with AttachedTraining(directory) as training:
        ...                                        # the framework makes its model and its optimizer
        training.begin(name, step, objects, holders)
        if training.saved is not None:
            ...                                    # its loop is sent to the epoch and the batch of ``saved``
            training.load()
        for batch in training.epoch(loader, number):
            training.before_step()
            ...
            training.after_step()
        training.end()

The state on the disk is only for a job that is interrupted. It is removed when the script has ended, so that the same
command then trains from the start, as it does without Seamark.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import itertools
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Self

import torch
from torch.utils.data import DataLoader
from torch.utils.data._utils.fetch import _MapDatasetFetcher

from seamark._base.environment import MAX_OVERHEAD
from seamark._engine.training_run import Stepping, explained
from seamark._engine.trainings import OpenTraining
from seamark._state.loaders.batches import Batch, Epoch
from seamark._state.schema import entries, metadata
from seamark._state.tracked_state import TrackedState
from seamark._storage.memory.index import SnapshotIndex
from seamark._storage.memory.packing import Packed
from seamark._torch.group import gather, on_all_ranks, own_rank
from seamark._worker.notices import tell_user
from seamark._worker.running_calls import current_call
from seamark.integrations import auto_resume
from seamark.integrations.attributes import AttributeState, Holder
from seamark.integrations.frozen import FrozenWeights
from seamark.tracking.pending_state import PendingState, packed_position

DIRECTORY = "_seamark"
"""Its name in the framework's output directory. transformers does not upload what begins with an underscore."""
SAVE_EVERY = 300.0
HELD = "attributes"
"""The name of the `AttributeState` among the objects."""

_has_ended: dict[str, bool] = {}
"""By their directories, whether the trainings of this process have ended."""


class Unsupported(Exception):
    """A training can't have snapshots. The text follows the word "because"."""


class AttachedTraining:
    """One training of a framework, in one attempt.

    Args:
        output: the framework's output directory; that of rank 0 counts. With None, nothing is written to the disk,
            because the framework's own checkpoints are used.
        name: of Seamark's directory in it.

    Attributes:
        snapshot_step: that of the newest snapshot in memory; None if there is none. If there is one, the framework
            need not load the checkpoint that the script names, which a fault may have left half written.
        saved: after `begin`, what the framework has added to the state that was found; None if there is none.
        has_ended: whether that state is from after the last step.
    """

    def __init__(self, output: str | os.PathLike[str] | None, name: str = DIRECTORY) -> None:
        auto_resume.note_found()
        self._max_overhead = max_overhead_from(os.environ)
        self._call = call = current_call()
        directory = gather("" if output is None else os.path.join(output, name))[0]
        with explained():
            self._training = training = OpenTraining(
                call.next_place(), directory, after_restart=call.restarts > 0, call="the trainer"
            )
        self.snapshot_step: int | None = None
        if on_all_ranks(training.memory is not None) and training.memory:
            newest = SnapshotIndex(training.memory, outlives=True).newest(sys.maxsize)
            self.snapshot_step = newest and newest.step
        self.saved: dict[str, Any] | None = None
        self.has_ended = False
        self._pending: PendingState | None = None
        self._epoch: Epoch[Any] | None = None
        self._running = contextlib.ExitStack()
        self._stepping: Stepping | None = None

    @property
    def directory(self) -> str:
        """Where the state is written; empty if nowhere."""
        return self._training.directory

    @property
    def has_begun(self) -> bool:
        """Whether a process of this job has come to `begin`."""
        return self._training.first_step is not None

    @property
    def is_refused(self) -> bool:
        """Whether a bad step has spoiled the state."""
        return self._stepping is not None and bool(self._stepping.guard.refusal)

    def has_state(self) -> bool:
        """Whether there is a snapshot, or a saved step on the disk. All ranks call this together."""
        place = Path(self.directory)
        saved = itertools.chain(place.glob("step_*.done"), place.glob("shard-*/step_*.done"))
        return self.snapshot_step is not None or any(gather(bool(self.directory) and any(saved)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        try:
            self._running.__exit__(*error)
        finally:
            # A process that has saved for SIGTERM is exiting, and must not get that signal a second time.
            if self._stepping and not isinstance(error[1], SystemExit):
                self._stepping.leave()
            self._stepping = self._pending = self._epoch = None

    def begin(
        self,
        name: str,
        step: int,
        objects: Mapping[str, Any],
        holders: Mapping[str, Holder],
        beside: Callable[[], dict[str, Any]] = dict,
        frozen: Iterable[torch.Tensor] = (),
        left_out: Iterable[int] = (),
        managed: Iterable[object] = (),
        shard: tuple[int, ...] = (),
    ) -> None:
        """Looks for a saved state, when the framework has made its objects and is about to train.

        Args:
            name: of the trainer and its strategy, for the user; empty to say nothing.
            step: where the framework would begin, which is above 0 if it has loaded a checkpoint of its own.
            objects: as for `seamark.track`.
            holders: the trainer, its callbacks and the like, by name.
            beside: returns further plain data, which comes back in `saved`.
            frozen: the weights that the script loads again after a fault, so that no snapshot needs them.
            left_out: the ids of further parameters that the models need not save, because another object does.
            managed: objects that are left alone, whichever attribute leads to them.
            shard: this rank's part of the model, if its parameters are divided but are no DTensors.

        Raises:
            Unsupported: an object can't be saved. The other methods then do nothing.
        """
        self._beside, self._frozen = beside, FrozenWeights(frozen)
        self._held = AttributeState(holders, [*objects.values(), *managed])
        self._objects = self._tracked(objects, {*self._frozen.ids, *left_out})
        if shard:
            self._objects.state.shard, self._objects.state.is_sharded = shard, True
        with explained():
            stepping = Stepping(
                self._call, self._training, self._objects, self._packed_loop, SAVE_EVERY, self._max_overhead
            )
            found, stepping.found = stepping.found, None
            if found and found.step >= step:
                self._frozen.check(metadata(found.state).get("frozen_weights"), found.step, self._training.directory)
                self._pending = PendingState(found, self._objects, self._training)
                self.has_ended, self.saved = metadata(found.state)["loop"]
                if found.source == "disk" and self._training.first_step is None and own_rank() == 0:
                    tell_user(f"an earlier run has left that state: to start again, remove {self._training.directory}")
            else:
                stepping.begin_at(step, "disk" if step else "new")
        self._stepping = stepping
        self._running.enter_context(stepping.running())
        self._note_end(has_ended=False)
        if name and own_rank() == 0:
            tell_user(f"auto-resume is attached to {name}")

    def _tracked(self, objects: Mapping[str, Any], left_out: set[int]) -> TrackedState:
        tracked, problem = None, ""
        try:
            tracked = TrackedState({**objects, **self._held.objects, HELD: self._held}, left_out)
            problem = tracked.unsavable()
        except TypeError as error:
            problem = str(error)
        _refuse_together(problem)
        assert tracked is not None
        return tracked

    # --- after a fault -------------------------------------------------------------------------------------

    def position_in(self, loader: object) -> tuple[int, int]:
        """Before `load`: the number of the interrupted epoch as the loader counts it, and its batches that are done."""
        position = self._pending.position_in(loader) if self._pending else None
        return (position.epoch, position.taken - bool(position.before_last)) if position else (0, 0)

    def load(self, *, is_last: bool = True) -> None:
        """Gives the objects and the generators the saved state.

        A hook that has to see this state, but has changed it the first time already, goes between two calls.
        """
        if self._pending:
            with explained():
                self._pending.load((), None, None)
            self._call.stamp("state_ready")
            if is_last:
                self._held.name_losses()
                self._pending = None

    # --- the loop ------------------------------------------------------------------------------------------

    def epoch(self, loader: Iterable[Batch], number: int) -> Iterator[Batch]:
        """The batches of an epoch. In the interrupted one they begin where it was, and the state is loaded.

        Call `before_step` when the first batch of a step has been taken: that batch comes again after a fault.
        """
        self._epoch = batches = _QuickEpoch(loader, number, own_rank(), "the trainer")
        again = self._pending.go_to_batch(batches) if self._pending else []
        self.load()
        return itertools.chain((again.pop() for _ in again[:]), batches)

    def before_step(self) -> None:
        """Takes a snapshot, unless the step has begun already. After SIGTERM it saves, and ends the process."""
        stepping = self._stepping
        if stepping is None or stepping.is_in_step:
            return
        try:
            if stepping.step == stepping.first_step + 1:
                # Only now has the optimizer a state.
                _refuse_together(self._objects.unsavable() or self._unsavable_of_loop())
        except Unsupported as reason:
            auto_resume.leave_alone(str(reason))
            self.__exit__(None, None, None)
            return
        with explained():
            stepping.before_step()

    def after_step(self) -> None:
        """Call it when the optimizer has made its step."""
        if self._stepping:
            self._stepping.after_step()

    def ping(self) -> None:
        """Shows progress outside of a step, as in a long evaluation."""
        self._call.ping()

    def check(self) -> None:
        """Call it before the framework writes a checkpoint, which must not have the state of a bad step."""
        if self._stepping:
            with explained():
                self._stepping.check()

    def saving(self) -> AbstractContextManager[None]:
        """Around the writing of the framework's own checkpoint."""
        return self._call.saving()

    def end(self) -> None:
        """Keeps the final state, so that a fault in the rest of the script does not repeat the training."""
        if (stepping := self._stepping) and self._training.directory:
            with explained():
                if not self.has_ended:
                    stepping.agree_on_end()
                    self.has_ended, self._epoch = True, None
                    stepping.stop()
            self._training.mark(stepping.step, has_ended=True)
        else:
            self.check()
        # A training that has turned out to be unsupported has a directory too.
        self._note_end(has_ended=True)

    def _packed_loop(self) -> dict[str, Any]:
        return entries(
            loop=(self.has_ended, self._beside()),
            position_in_the_epoch=self._epoch and packed_position(self._epoch),
            frozen_weights=self._frozen.packed(),
        )

    def _unsavable_of_loop(self) -> str:
        """A loader's own state may have any objects."""
        try:
            Packed(self._packed_loop())
        except TypeError as error:
            return str(error).replace("send ", "keep ")
        return ""

    def _note_end(self, *, has_ended: bool) -> None:
        if self._training.directory:
            _has_ended[os.path.abspath(self._training.directory)] = has_ended
            _remove_at_exit(os.getpid())


class _QuickEpoch(Epoch[Batch]):
    """On its way to a position, it lets only the sampler work, and loads just the first and the last batches."""

    def _passing(self) -> AbstractContextManager[None]:
        # A worker's random numbers depend on all that it has loaded. Other loaders may look into their batches.
        loader: Any = getattr(self.loader, "stands_for", self.loader)
        is_plain = isinstance(loader, DataLoader) and type(loader).__name__ in ("DataLoader", "DataLoaderShard")
        return _not_loading(loader.dataset) if is_plain and not loader.num_workers else contextlib.nullcontext()


@contextlib.contextmanager
def _not_loading(dataset: object) -> Iterator[None]:
    fetch = _MapDatasetFetcher.fetch
    _MapDatasetFetcher.fetch = lambda self, indexes: None if self.dataset is dataset else fetch(self, indexes)
    try:
        yield
    finally:
        _MapDatasetFetcher.fetch = fetch


def max_overhead_from(environ: Mapping[str, str]) -> float | None:
    """The share of the time that snapshots may take. Raises a ValueError if the variable is not valid."""
    text = environ.get(MAX_OVERHEAD, "").strip()
    if text.lower() == "none":
        return None
    with contextlib.suppress(ValueError):
        if 0 < (share := float(text or 0.02)) <= 1:
            return share
    raise ValueError(f"{MAX_OVERHEAD}={text} is no share of the time: set it to a number such as 0.02, or to none")


def _refuse_together(problem: str) -> None:
    for first in filter(None, gather(problem)):
        raise Unsupported(f"a part of its state can't be saved ({first})")


@functools.cache
def _remove_at_exit(pid: int) -> None:
    def remove() -> None:
        # Python sets last_value when the script ends by an exception.
        if os.getpid() == pid and all(_has_ended.values()) and not hasattr(sys, "last_value"):
            for directory in _has_ended:
                shutil.rmtree(directory, ignore_errors=True)

    if os.environ.get("LOCAL_RANK", "0") == "0":
        atexit.register(remove)
