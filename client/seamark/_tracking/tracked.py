"""`track` and the resumable loops of the `Tracked` object that it returns.

After a failure, the script runs again from the top. The saved state is loaded only when the script reaches the
interrupted loop, so the code before that loop sees the same values and RNG state as it did the first time.

Snapshots are taken before a step, and never after the last step. The code after a loop therefore always follows a step
in the same process, and can use that step's variables.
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
from typing import Any, cast

import torch
import torch.distributed as dist

from seamark._base.job_settings import SAVE_EVERY, Overhead
from seamark._base.patching import before_call
from seamark._checks.loop_source import ForStatement
from seamark._checks.reachable import variables_of
from seamark._checks.untracked import name_repeated_effects
from seamark._engine import save_schedule
from seamark._engine.duties import Unsavable
from seamark._engine.lifecycle import Lifecycle, LoopRecord
from seamark._engine.pending_state import PendingState
from seamark._engine.training_run import TrainingRun, explained
from seamark._state.first_weights import TOP
from seamark._state.loaders.batches import Batches, Epoch
from seamark._state.loop_position import LoopPlace, LoopPosition
from seamark._state.tracked_state import TrackedState, unsavable
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables
from seamark._torch.group import own_rank
from seamark._worker.activity.steps import STEPS
from seamark._worker.calls.running_calls import current_call
from seamark._worker.connection.notices import tell_user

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
    """Tracks training state so that a loop resumes after a failure with as little lost time as possible::

        state = seamark.track("ckpt", model=model, optimizer=optimizer, schedule=schedule, totals=totals)
        for step in state.steps(10_000):
            ...  # the loop as it was

    Each rank periodically takes a snapshot: it copies its own state into host memory that outlives its process. This
    works with any kind of parallelism, and the result is bitwise identical to running the script without Seamark. Under
    torchrun or plain Python, running the script again resumes from ``directory``.

    Call this function on all ranks, after ``init_process_group`` and ``fully_shard``. The saved state is loaded into
    the objects when the loop starts.

    Args:
        directory: the checkpoint directory, or the URL of a bucket. Checkpoints are read if no host has the state in
            memory. If None, no checkpoints are written.
        save_every: the interval in seconds between checkpoints, which are written in the background. Defaults to the
            environment variable SEAMARK_SAVE_EVERY if set, and otherwise to an interval of at most 30 minutes.
        max_overhead: controls how often snapshots are taken. "auto" chooses the interval from the cost of a snapshot
            and the failures so far. A number is the fraction of time to spend on snapshots. None takes one at every
            step.
        bad_steps: how to handle a step that puts NaN or inf into the weights. The step is first recomputed. If it is
            bad again, "stop" ends the job and "skip" skips its update. "off" disables the check. Defaults to the
            environment variable SEAMARK_BAD_STEPS if set, and otherwise to "stop".
        objects: the objects to track, by name. Pass models and optimizers here so that they take the fast path.
            Tensors, random number generators, dicts, lists and anything with a ``state_dict`` are also accepted. Other
            variables that the loop changes are saved automatically, as is the global RNG state of torch, numpy and
            ``random``.

    Returns:
        A `Tracked` object, which provides the resumable loops.

    Raises:
        TypeError: an object cannot be saved.
        RestartAbort: the saved state belongs to different objects, or another running job is using ``directory``.
    """
    if not isinstance(directory, str | os.PathLike | None):
        raise TypeError('track() takes a directory first, and the objects by name: track("ckpt", model=model)')
    if save_every is None:
        save_every = SAVE_EVERY.read()
    if save_every is not None and not save_every >= 0:
        raise ValueError(f"save_every must be 0 or more seconds, not {save_every!r}")
    if not dist.is_initialized() and os.environ.get("WORLD_SIZE", "1") != "1":
        raise RuntimeError("call seamark.track() after init_process_group(): the ranks have to agree on their step")
    with explained():
        return Tracked(os.fspath(directory or ""), objects, save_every, max_overhead, bad_steps)


class Turns[T]:
    """The iterable returned by the loop methods of `Tracked`.

    It is not itself an iterator, so ``break`` ends the loop immediately even if a progress bar still refers to it.
    """

    def __init__(self, begin: Callable[[], Iterator[T]], length: Callable[[], int]) -> None:
        self._begin = begin
        self._length = length

    def __iter__(self) -> Iterator[T]:
        return self._begin()

    def __len__(self) -> int:
        return self._length()


class Tracked:
    """A training run whose state survives failures, returned by `seamark.track`.

    Attributes:
        batch_index: inside an `epoch` loop, the zero-based index of the current batch in the epoch.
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
        self._objects.verbatim = set(self._objects.state.objects)
        self._objects.census.loops = self._position.takers
        if problem := unsavable(self._objects.packed()):
            raise _cannot_save(problem)
        self._run = TrainingRun(self._call, save_schedule.FOR_TRACK(save_every))
        self._lifecycle = Lifecycle(self._run)
        self._lifecycle.open(LoopRecord(directory), "track()")
        self._lifecycle.find_state(self._objects, max_overhead=max_overhead, bad_steps=bad_steps)
        self.batch_index = 0
        self._is_in_epochs = False
        self._most_inner_loops = 0

    @property
    def step(self) -> int:
        """The number of completed steps across all loops. During a step, this is the index of that step."""
        return self._run.step

    # --- the loops -----------------------------------------------------------------------------------------

    def steps(self, until: int) -> Turns[int]:
        """Iterates like ``range(until)``, but starts at `step`. The state is checkpointed when the loop ends."""
        site = _site_of(sys._getframe(1))

        def left(_: object = None) -> range:
            return range(self.step, until)

        return Turns(lambda: self._loop(left, site, saves=True), lambda: len(left()))

    def epochs(self, count: int) -> Turns[int]:
        """Iterates like ``range(count)``, but resumes at the interrupted epoch::

            for epoch in state.epochs(10):
                sampler.set_epoch(epoch)
                for inputs, targets in state.epoch(loader):
                    ...
                evaluate()

        The state is checkpointed when the loop ends.
        """
        site = _site_of(sys._getframe(1))
        return Turns(lambda: self._epochs(count, site), lambda: count)

    def epoch[Batch](self, loader: Iterable[Batch]) -> Turns[Batch]:
        """Iterates once over ``loader``, counting each batch as a step, and resumes at the interrupted batch.

        Resuming reloads the epoch's earlier batches only for a streaming dataset without a ``state_dict``.
        """
        site, batches = _site_of(sys._getframe(1)), functools.partial(self._batches, loader)
        return Turns(lambda: self._loop(batches, site, saves=False), lambda: len(cast(Sized, loader)))

    def data[Batch](self, loader: Iterable[Batch]) -> Batches[Batch]:
        """Returns an endless, resumable iterator over ``loader`` for use with `steps`::

            batches = state.data(loader)
            for step in state.steps(1000):
                inputs, targets = next(batches)

        The sampler's ``set_epoch`` is called at the start of each epoch. Call this method before the loop, on all
        ranks, with the same loaders in the same order.
        """
        if self._run.is_in_step:
            raise RuntimeError("call state.data() before the loop, not in a step")
        self._position.loaders.append(Batches(loader, None, None, own_rank(), call="state.data()"))
        return self._position.loaders[-1]

    def _loop[T](
        self, items_from: Callable[[PendingState | None], Iterable[T]], site: Site, *, saves: bool
    ) -> Iterator[T]:
        """A loop whose items are steps. ``items_from`` gets the saved state, if this loop is the interrupted one."""
        is_outer, lifecycle = not self._is_in_epochs, self._lifecycle
        with self._running(is_outer=is_outer):
            saved = lifecycle.pending
            if saved and (self._position.place.outer, self._position.place.inner) < (
                saved.place.outer,
                saved.place.inner,
            ):
                saved.pass_loop(None if is_outer else (0, self._position.place.inner))
                return
            items = items_from(saved)
            self._load(site, has_counted=self._position.epoch is None or self._position.epoch.taken > 1)
            first = self.step
            self._objects.first_weights.stop()
            for item in items:
                lifecycle.step_begins()
                yield item
                lifecycle.step_ended()
            if self.step == first and saved and saves and is_outer:
                self._name_end(f"{self.step} steps")
            if self.step > first:
                self._end_loop(saves=saves, is_outer=is_outer)

    def _begin_inner_loop(self, loader: object, saved: PendingState | None) -> None:
        """Saves or restores the state's small values at the start of an `epoch` loop.

        The loader may depend on values that the epoch's code computed, such as an earlier loop that a resume skips.
        """
        assert self._objects.variables is not None
        with self._objects.variables.with_object("the loader", loader):
            if saved and (entry := (saved.saved.get("begin_of_the_epoch") or {}).get("entry")):
                saved.go_back_to(entry)
            if begin := self._position.epoch_begin:
                self._position.epoch_begin = {**begin, "entry": self._objects.moment()}

    def _name_end(self, length: str) -> None:
        if own_rank() == 0 and self._call.restarts == 0:
            tell_user(
                f"the run in {self._run.training.directory} already has {length}, so this loop is skipped. "
                "To start again, remove that directory or name another one"
            )

    def _epochs(self, count: int, site: Site) -> Iterator[int]:
        if self._is_in_epochs:
            raise RuntimeError("state.epochs() can't be inside of another state.epochs()")
        with self._running(is_outer=True):
            first, begin = 0, None
            if pending := self._lifecycle.pending:
                saved = pending.place
                if saved.outer > self._position.place.outer:
                    pending.pass_loop()
                    return
                first = saved.epoch
                if saved.inner and first < count:
                    _name_repeated_effects(site, has_counted=first > 0)
                    begin = pending.saved.get("begin_of_the_epoch")
                    pending.go_back_to(begin)
                    pending.begin_rerun(TOP)
                else:
                    self._load(site, has_counted=True)
                if first >= count:
                    self._name_end(f"{first} epochs")
            # It refers to the whole saved state.
            del pending
            self._is_in_epochs = True
            for epoch in range(first, count):
                self._position.place = LoopPlace(self._position.place.outer, epoch)
                self._position.epoch_begin, begin = begin or self._objects.moment(), None
                if not self._lifecycle.pending:
                    self._objects.first_weights.watch(TOP)
                yield epoch
                self._lifecycle.step_left()
                self._load(site, has_counted=True)
            self._objects.first_weights.forget()
            if first < count:
                self._position.place, self._position.epoch_begin = LoopPlace(self._position.place.outer, count), None
                self._end_loop(saves=True, is_outer=True)

    def _batches[Batch](self, loader: Iterable[Batch], saved: PendingState | None) -> Iterator[Batch]:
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
        """Tracks the state and the loop position while a loop runs, and cleans up when it exits."""
        self._lifecycle.step_left()
        place = self._position.place
        self._position.place = LoopPlace(place.outer + 1) if is_outer else place._replace(inner=place.inner + 1)
        own = self._position.place
        self._most_inner_loops = max(self._most_inner_loops, own.inner)
        try:
            with explained():
                if is_outer:
                    self._lifecycle.loop_entered()
                else:
                    self._objects.begin_loop()
                if self._objects.variables is None:
                    self._objects.keep_variables(Variables(Baseline(Scopes(), self._given, self._objects.has_whole)))
                yield
        except Unsavable as error:
            raise _cannot_save(error.problem) from None
        finally:
            # If a variable holds the loop, it is closed late, perhaps while the next one runs.
            if (self._position.place.outer, 0 if is_outer else self._position.place.inner) == (own.outer, own.inner):
                self._lifecycle.step_left()
                self._close_epoch()
                if is_outer:
                    self._is_in_epochs, self._position.epoch_begin = False, None
                    if not self._lifecycle.pending:
                        self._objects.first_weights.forget()
                    self._lifecycle.loop_left()
                elif self._is_in_epochs and not self._lifecycle.pending:
                    self._objects.first_weights.watch((0, own.inner), is_expected=own.inner < self._most_inner_loops)

    def _close_epoch(self) -> None:
        """Closes the current epoch's iterator, so that the loader's workers exit as they would without Seamark."""
        if epoch := self._position.epoch:
            self._position.epoch = None
            epoch.close()

    def _end_loop(self, *, saves: bool, is_outer: bool) -> None:
        self._lifecycle.loop_exhausted()
        self._lifecycle.confirm_end()
        self._objects.before_snapshot()
        self._close_epoch()
        place = self._position.place
        if is_outer:
            self._position.place = place._replace(has_ended=True)
            self._run.finish(self._objects, saves=saves)
            self._position.place = place

    # --- the state -----------------------------------------------------------------------------------------

    def _load(self, site: Site, *, has_counted: bool) -> None:
        """Loads the pending saved state into the tracked objects, if there is one."""
        if self._lifecycle.pending:
            self._lifecycle.position_reached(self._position.loaders)
            _name_repeated_effects(site, has_counted=has_counted)


def _cannot_save(problem: str) -> TypeError:
    return TypeError(f"seamark.track() can't save {problem}")


@functools.cache
def _watch_checkpoints() -> None:
    def note(obj: object = None, f: object = None, *_: object, **__: object) -> None:
        # pickle calls torch.save for each tensor, with a buffer.
        if not isinstance(f, io.BytesIO):
            STEPS.note_save()

    before_call(torch, "save", note)


def _site_of(frame: FrameType) -> Site:
    return frame.f_code.co_filename, frame.f_lineno


def _name_repeated_effects(site: Site, *, has_counted: bool) -> None:
    if own_rank() == 0:
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_code.co_filename != site[0]:
            frame = frame.f_back
        name_repeated_effects(ForStatement(*site), variables_of(frame) if frame else {}, has_counted=has_counted)
