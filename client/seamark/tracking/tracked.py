"""`track`, and the loops of what it returns.

After a fault the script runs again from its beginning, as it did the first time. Only when it comes to the loop that
was interrupted is the state loaded. So the code before that loop sees what it saw then, and draws the same random
numbers.

A snapshot is taken before a step, and never after the last one. So the code after a loop always follows a step of the
same process, and finds that step's variables.
"""

from __future__ import annotations

import contextlib
import functools
import io
import itertools
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from types import FrameType
from typing import Any, Generic, TypeVar, cast

import torch
import torch.distributed as dist

from seamark._base.patching import before_call
from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import variables_of
from seamark._checks.untracked import name_repeated_effects
from seamark._engine import save_schedule
from seamark._engine.training_run import TrainingRun, explained
from seamark._state.loaders.batches import Batch, Batches, Epoch
from seamark._state.loop_position import LoopPlace, LoopPosition
from seamark._state.tracked_state import TrackedState, unsavable
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables
from seamark._torch.group import own_rank
from seamark._worker.notices import tell_user
from seamark._worker.running_calls import current_call
from seamark._worker.state_settings import Overhead, StateSettings
from seamark._worker.step_hooks import STEP_HOOKS
from seamark.tracking.pending_state import PendingState

T = TypeVar("T")
Site = tuple[str, int]
"""The file and the line of a ``for`` statement."""


def track(
    directory: str | os.PathLike[str] | None,
    /,
    *,
    save_every: float | None = None,
    max_overhead: Overhead = "auto",
    bad_steps: str | None = None,
    **objects: Any,
) -> Tracked:
    """Keeps the state of a training through faults, and loses as little time as it can::

        state = seamark.track("ckpt", model=model, optimizer=optimizer, schedule=schedule, totals=totals)
        for step in state.steps(10_000):
            ...  # the loop as it was

    From time to time, each rank copies its own state into memory that outlives its process. So it works with any kind
    of parallelism, and the result has the bits of the script without Seamark. Under torchrun or plain Python, a new run
    continues from the directory.

    Call it on all ranks, after ``init_process_group`` and ``fully_shard``. The objects get their saved state when the
    loop begins.

    Args:
        directory: for checkpoints, which are read if no host has the state in memory. It may be the URL of
            a bucket. With None, none are written.
        save_every: seconds between two checkpoints, which are written in the background. By default
            SEAMARK_SAVE_EVERY, or else at most 300.
        max_overhead: "auto" chooses the interval of snapshots by their cost and the failures so far. A number is the
            share of the time that they take, and None gives each step one.
        bad_steps: a step that puts NaN or inf into the weights is computed again. If it does so again, "stop" ends the
            job, and "skip" leaves its update out. "off" checks nothing. By default SEAMARK_BAD_STEPS, or else "stop".
        objects: the models and optimizers, which then go the fast way. Also anything else with a ``state_dict``,
            tensors, random number generators, dicts and lists. What else the loop changes in the script's variables is
            kept without being named, and so are the global generators of torch, numpy and ``random``.

    Raises:
        TypeError: an object can't be saved.
        RestartAbort: the saved state is of other objects, or another running job uses the directory.
    """
    if not isinstance(directory, str | os.PathLike | None):
        raise TypeError('track() takes a directory first, and the objects by name: track("ckpt", model=model)')
    if save_every is None:
        save_every = StateSettings.read().save_every
    if save_every is not None and not save_every >= 0:
        raise ValueError(f"save_every must be 0 or more seconds, not {save_every!r}")
    if not dist.is_initialized() and os.environ.get("WORLD_SIZE", "1") != "1":
        raise RuntimeError("call seamark.track() after init_process_group(): the ranks have to agree on their step")
    with explained():
        return Tracked(os.fspath(directory or ""), objects, save_every, max_overhead, bad_steps)


class Turns(Generic[T]):
    """What a ``for`` statement goes through.

    It is no iterator itself, so that a ``break`` ends the loop at once, also if a progress bar still refers to this.
    """

    def __init__(self, begin: Callable[[], Iterator[T]], length: Callable[[], int]) -> None:
        self._begin = begin
        self._length = length

    def __iter__(self) -> Iterator[T]:
        return self._begin()

    def __len__(self) -> int:
        return self._length()


class Tracked:
    """A training whose state survives faults. Made by `seamark.track`.

    Attributes:
        batch_index: inside of `epoch`, the number of the batch in the epoch, from 0.
    """

    def __init__(
        self,
        directory: str,
        objects: dict[str, Any],
        save_every: float | None,
        max_overhead: Overhead,
        bad_steps: str | None,
    ) -> None:
        self._call, self._position = current_call(), LoopPosition()
        self._given = objects
        _watch_checkpoints()
        self._objects = TrackedState(objects, self._position.packed)
        self._objects.epoch = self._position.present_epoch
        self._check_savable()
        self._run = run = TrainingRun(self._call, save_schedule.FOR_TRACK(save_every))
        run.open(directory, "track()")
        found = run.restore(self._objects, max_overhead=max_overhead, bad_steps=bad_steps)
        self._pending = found and PendingState(found, self._objects, run)
        """The state that the script has not come to yet."""
        self.batch_index = 0
        self._is_in_epochs = False

    @property
    def step(self) -> int:
        """The number of steps that are done, in all loops together. Inside of a step it is that step's number."""
        return self._run.step

    # --- the loops -----------------------------------------------------------------------------------------

    def steps(self, until: int) -> Turns[int]:
        """Like ``range(until)``, but it begins at `step`. When the loop ends, its state is on the disk."""
        site = _site_of(sys._getframe(1))

        def left(_: object = None) -> range:
            return range(self.step, until)

        return Turns(lambda: self._loop(left, site, saves=True), lambda: len(left()))

    def epochs(self, count: int) -> Turns[int]:
        """Like ``range(count)``, but it begins with the epoch that was interrupted::

            for epoch in state.epochs(10):
                sampler.set_epoch(epoch)
                for inputs, targets in state.epoch(loader):
                    ...
                evaluate()

        When the loop ends, its state is on the disk.
        """
        site = _site_of(sys._getframe(1))
        return Turns(lambda: self._epochs(count, site), lambda: count)

    def epoch(self, loader: Iterable[Batch]) -> Turns[Batch]:
        """The batches of one pass over a loader, each as a step. It begins with the batch that was interrupted.

        To get there, only a stream without a ``state_dict`` loads the earlier batches of the epoch again.
        """
        site, batches = _site_of(sys._getframe(1)), functools.partial(self._batches, loader)
        return Turns(lambda: self._loop(batches, site, saves=False), lambda: len(cast(Sized, loader)))

    def data(self, loader: Iterable[Batch]) -> Batches[Batch]:
        """The batches of a loader without end, for `steps`. Each epoch begins with the sampler's ``set_epoch``::

            batches = state.data(loader)
            for step in state.steps(1000):
                inputs, targets = next(batches)

        Call it before the loop, on all ranks, with the same loaders in the same order.
        """
        if self._run.is_in_step:
            raise RuntimeError("call state.data() before the loop, not in a step")
        self._position.loaders.append(Batches(loader, None, None, own_rank(), call="state.data()"))
        return self._position.loaders[-1]

    def _loop(
        self, items_from: Callable[[PendingState | None], Iterable[T]], site: Site, *, saves: bool
    ) -> Iterator[T]:
        """A loop whose items are steps. ``items_from`` gets the saved state, if this loop is the interrupted one."""
        is_outer = not self._is_in_epochs
        with self._running(is_outer=is_outer):
            saved = self._pending
            if saved and (self._position.place.outer, self._position.place.inner) < (
                saved.place.outer,
                saved.place.inner,
            ):
                saved.pass_loop()
                return
            items = items_from(saved)
            self._load(site, has_counted=self._position.epoch is None or self._position.epoch.taken > 1)
            first = self.step
            for item in items:
                if self.step == self._run.first_step + 1:
                    self._check_savable()
                self._run.before_step(self._objects)
                yield item
                self._run.after_step(self._objects)
                if self.step == self._run.first_step + 1 and self._objects.variables:
                    own = [self._position.epoch, *self._position.loaders]
                    but = [id(batches.loader) for batches in own if batches]
                    self._objects.variables.name_iterators(but, "take batches from state.data() or state.epoch()")
            if self.step == first and saved and saves and is_outer:
                self._name_end(f"{self.step} steps")
            if self.step > first:
                self._end_loop(saves=saves, is_outer=is_outer)

    def _begin_inner_loop(self, loader: object, saved: PendingState | None) -> None:
        """The loader may be made from what the epoch's code has computed, which now had the later weights."""
        assert self._objects.variables is not None
        with self._objects.variables.with_object("the loader", loader):
            if saved and (entry := (saved.saved.get("begin_of_the_epoch") or {}).get("entry")):
                saved.go_back_to(entry)
            if begin := self._position.epoch_begin:
                self._position.epoch_begin = {**begin, "entry": self._objects.moment()}

    def _name_end(self, length: str) -> None:
        if own_rank() == 0 and self._call.restarts == 0:
            tell_user(
                f"the loop makes no step, because the training in {self._run.training.directory} has made {length} "
                "already. To start again, remove that directory or name another one"
            )

    def _epochs(self, count: int, site: Site) -> Iterator[int]:
        if self._is_in_epochs:
            raise RuntimeError("state.epochs() can't be inside of another state.epochs()")
        with self._running(is_outer=True):
            first, begin = 0, None
            if self._pending:
                saved = self._pending.place
                if saved.outer > self._position.place.outer:
                    self._pending.pass_loop()
                    return
                first = saved.epoch
                if saved.inner and first < count:
                    _name_repeated_effects(site, has_counted=first > 0)
                    begin = self._pending.saved.get("begin_of_the_epoch")
                    self._pending.go_back_to(begin)
                else:
                    self._load(site, has_counted=True)
                if first >= count:
                    self._name_end(f"{first} epochs")
            self._is_in_epochs = True
            for epoch in range(first, count):
                self._position.place = LoopPlace(self._position.place.outer, epoch)
                self._position.epoch_begin, begin = begin or self._objects.moment(), None
                yield epoch
                self._run.count_step(self._objects)
                self._load(site, has_counted=True)
            if first < count:
                self._position.place, self._position.epoch_begin = LoopPlace(self._position.place.outer, count), None
                self._end_loop(saves=True, is_outer=True)

    def _batches(self, loader: Iterable[Batch], saved: PendingState | None) -> Iterator[Batch]:
        """Returns the batch iterator for `epoch`.

        On resume, the loader is fast-forwarded immediately, before the RNG state is restored.
        """
        self._begin_inner_loop(loader, saved)
        number = self._position.place.epoch if self._is_in_epochs else self._position.place.outer - 1
        self._position.epoch = batches = Epoch(loader, number, own_rank())
        if saved and saved.place.has_ended:
            return iter(())
        again = saved.go_to_batch(batches, "state.epoch()") if saved else []

        def numbered() -> Iterator[Batch]:
            for batch in itertools.chain((again.pop() for _ in again[:]), batches):
                self.batch_index = batches.taken - 1
                yield batch

        return numbered()

    @contextlib.contextmanager
    def _running(self, *, is_outer: bool) -> Iterator[None]:
        """Around a loop."""
        self._run.count_step(self._objects)
        place = self._position.place
        self._position.place = LoopPlace(place.outer + 1) if is_outer else place._replace(inner=place.inner + 1)
        own = self._position.place
        try:
            with self._run.running(self._objects):
                if self._objects.variables is None:
                    self._objects.keep_variables(Variables(Baseline(Scopes(), self._given, self._objects.has_whole)))
                yield
        finally:
            # If a variable holds the loop, it is closed late, perhaps while the next one runs.
            if (self._position.place.outer, 0 if is_outer else self._position.place.inner) == (own.outer, own.inner):
                self._run.count_step(self._objects)
                self._close_epoch()
                if is_outer:
                    self._is_in_epochs, self._position.epoch_begin = False, None
                    self._run.leave()

    def _close_epoch(self) -> None:
        """So the workers of its loader end, as they would without Seamark."""
        if epoch := self._position.epoch:
            self._position.epoch = None
            epoch.close()

    def _end_loop(self, *, saves: bool, is_outer: bool) -> None:
        self._run.agree_on_end(self._objects)
        self._close_epoch()
        place = self._position.place
        if is_outer:
            self._position.place = place._replace(has_ended=True)
            self._run.finish(self._objects, saves=saves)
            self._position.place = place

    # --- the state -----------------------------------------------------------------------------------------

    def _check_savable(self) -> None:
        if problem := unsavable(self._objects.packed()):
            raise TypeError(f"seamark.track() can't save {problem}")

    def _load(self, site: Site, *, has_counted: bool) -> None:
        """Gives the objects the state that was found, if they don't have it yet."""
        pending, self._pending = self._pending, None
        if pending:
            pending.load(self._position.loaders)
            _name_repeated_effects(site, has_counted=has_counted)
            self._call.stamp("state_ready")


@functools.cache
def _watch_checkpoints() -> None:
    def note(obj: object = None, f: object = None, *_: object, **__: object) -> None:
        # pickle calls torch.save for each tensor, with a buffer.
        STEP_HOOKS.has_saved |= not isinstance(f, io.BytesIO)

    before_call(torch, "save", note)


def _site_of(frame: FrameType) -> Site:
    return frame.f_code.co_filename, frame.f_lineno


def _name_repeated_effects(site: Site, *, has_counted: bool) -> None:
    if own_rank() == 0:
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_code.co_filename != site[0]:
            frame = frame.f_back
        name_repeated_effects(ForStatement(*site), variables_of(frame) if frame else {}, has_counted=has_counted)
