"""The part that the adapters of all trainers share: a trainer's state, its position in an epoch, and its directory.

A framework's hooks use it like this, on all ranks::

    with TrainerAdapter(directory) as adapter:
        ...                                        # the framework makes its model and its optimizer
        number = 0
        adapter.begin(name, step, objects, holders, beside=lambda: {"epoch": number})
        first = adapter.saved["epoch"] if adapter.saved else 0
        for number in range(epochs if adapter.has_ended else first, epochs):
            for batch in adapter.epoch(loader, number):
                adapter.lifecycle.step_begins()
                ...
                adapter.lifecycle.step_ended()
        adapter.load()                             # in case the training had ended before the fault
        adapter.end()

`epoch` fast-forwards the loader to its saved position, and then loads the state. If the loader is one of the tracked
objects, call `load` right after `begin` instead. If `begin` raises `Unsupported`, call
``lifecycle.give_up``. Install the hooks inside ``attaching()``, and compute the arguments of `begin` inside
`refused_together`.

Seamark's checkpoints serve only to resume an interrupted job. When the script finishes, they are removed or marked as
finished, so that the same command then trains from scratch, as it does without Seamark.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import functools
import itertools
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import Any, Self

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

from seamark._auto.adapters import found_trainings
from seamark._auto.adapters.attaching import reason_of, refuse
from seamark._auto.adapters.attributes import AttributeState, Holder
from seamark._auto.adapters.experiments import describe
from seamark._auto.adapters.one_name import Renaming, rename_in_script
from seamark._auto.adapters.trainer_record import TrainerRecord
from seamark._auto.adapters.trainings import RecordedTraining, name_protected, packed_files
from seamark._auto.record.events import read_events
from seamark._auto.record.names import DIRECTORY
from seamark._auto.run.script_run import current_run
from seamark._auto.trainers.frozen import FrozenWeights
from seamark._base import urls
from seamark._base.aborts import RunRefused
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import MAX_OVERHEAD, SAVE_EVERY, TRAINER_DIR
from seamark._base.shell import shell_word
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import (
    FRAMEWORKS,
    PACKAGES_WITH_TRAINER,
    calling_packages,
    is_users_class,
    is_users_function,
    package_of,
)
from seamark._engine.duties import Unsavable
from seamark._engine.lifecycle import Lifecycle
from seamark._engine.save_schedule import FOR_AUTO_RESUME, SaveSchedule
from seamark._engine.training_run import TrainingRun, explained
from seamark._engine.trainings import remove_saved_states
from seamark._protocol.messages.advice import FOR_NEXT_JOB
from seamark._state.changes import Setup
from seamark._state.first_weights import Stretch
from seamark._state.loaders import resting
from seamark._state.loaders.batches import Epoch
from seamark._state.loaders.process_loaders import watch_loaders
from seamark._state.loop_position import LoopPosition
from seamark._state.schema import entries
from seamark._state.tracked_state import TrackedState, unsavable
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.kinds import CONTAINERS, sort_again
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables
from seamark._torch.group import gather, own_rank
from seamark._worker.calls.running_calls import current_call, is_in_wrapped_function, why_no_rank
from seamark._worker.connection.notices import abort_job, tell_user
from seamark._worker.host import launched
from seamark._worker.stops import script_handlers
from seamark._worker.user_stops import is_job_interrupted

ATTRIBUTES = "attributes"
"""The name of the `AttributeState` among the objects."""
BETWEEN_EPOCHS = "is between epochs"
"""The key in a final state's ``Metadata.loop`` that says whether another run can continue from that state."""
DATE = re.compile(r"20\d\d[-_./]?[01]\d[-_./]?[0-3]\d|1\d{9}")
"""Matches a calendar date or a Unix timestamp."""

_has_ended: dict[str, bool] = {}
"""Maps the checkpoint directory of each training run in this process to whether that run has finished."""


class TrainerAdapter:
    """Connects a framework's trainer to a `Lifecycle` during one ``fit`` or ``train`` call.

    Args:
        output: the framework's output directory. Rank 0's value is used.
        name: the name of Seamark's subdirectory in ``output``.
        trainer: the framework's object, which may hold the new name of a dated folder.
        schedule: says when to write a checkpoint. Defaults to ``SEAMARK_SAVE_EVERY``.

    Attributes:
        lifecycle: gets the events of the trainer's steps and checkpoints.
        recorded: this training loop's entry in the run record.
        saved: after `begin`, the extra data that the framework stored with the restored state, or None if no state was
            found.
        has_ended: whether the state is from after the last step.
        is_between_epochs: whether it is the final state of the run's parent, so that training goes on with the next
            epoch. Call `load` right after `begin` then.
        passed_batches: the number of completed batches that the latest `epoch` has skipped.
    """

    is_called_by_script = False
    """Whether the script has named the directory to Seamark, which ``--auto-resume`` then leaves alone."""

    def __init__(
        self,
        output: str | os.PathLike[str],
        name: str = DIRECTORY,
        trainer: object = None,
        schedule: SaveSchedule | None = None,
    ) -> None:
        found_trainings.note_found()
        refuse(why_no_rank())
        if is_in_wrapped_function():
            # A loader's counters are saved if they differ from those at its first pass. After a restart in process that
            # pass is watched in any case, so it has to be in the first attempt too.
            watch_loaders()
        self._max_overhead = MAX_OVERHEAD.read()
        self.run = TrainingRun(current_call(), schedule or FOR_AUTO_RESUME(SAVE_EVERY.read()))
        self.lifecycle = Lifecycle(self.run, on_give_up=_leave_alone)
        # A later training must not take the state of the first one for its own.
        is_first = not self.is_called_by_script and not _has_ended and launched.set_number() == 1
        self._script = None if self.is_called_by_script else current_run()
        self.recorded: TrainerRecord
        with explained():
            if self._script:
                # An attempt that has failed in its setup code may have made the folder.
                folder = Renaming(self._script.outputs.first_names()).of(str(output))
                self.recorded = RecordedTraining(self._script, None, folder, name, is_first=is_first, trainer=trainer)
            else:
                self.recorded = TrainerRecord(str(output), name, is_first=is_first)
        self._trainer = trainer
        self._restore_first_names()
        self._was_interrupted = self.recorded.was_there and urls.absolute(self.recorded.directory) not in _has_ended
        self.lifecycle.open(self.recorded, "the trainer")
        # With the flag, the run's record leads a later job to the directory.
        is_lost = is_first and not self._script and not TRAINER_DIR.read()
        if is_lost and own_rank() == 0 and (advice := about_later_runs(self.directory, sys.argv)):
            tell_user(advice, code=FOR_NEXT_JOB)
        self.run.look_for_snapshot()
        self.saved: dict[str, Any] | None = None
        self.has_ended = self.is_between_epochs = False
        self.passed_batches = 0
        self._position, self._at_end = LoopPosition(), dict[str, Any]()
        self._state: TrackedState | None = None
        self._saved_elsewhere: list[object] = []

    @property
    def directory(self) -> str:
        """The checkpoint directory."""
        return self.run.training.directory

    @property
    def has_begun(self) -> bool:
        """Whether any process of this job has already reached `begin`."""
        return self.run.training.first_step is not None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, frames: object) -> None:
        if isinstance(error, RestartAbort):
            abort_job(error)
        self.lifecycle.close(is_exiting=isinstance(error, SystemExit))
        if self._state:
            self.run.close()
        self._state = self._position.epoch = self._trainer = None
        self._saved_elsewhere = []
        if self._script:
            self._script.end_training()

    def begin(
        self,
        name: str,
        step: int,
        objects: Mapping[str, Any],
        holders: Mapping[str, Holder],
        beside: Callable[[], dict[str, Any]] = dict,
        frozen: Iterable[torch.Tensor] = (),
        left_out: Iterable[int] = (),
        managed: Sequence[object] = (),
        loader: object = None,
    ) -> None:
        """Looks for a saved state and starts tracking.

        Call it after the framework has built its objects, just before training.

        Args:
            name: a description of the trainer and its strategy to show to the user.
            step: the step at which the framework would start. It is above 0 if the framework has loaded its own
                checkpoint.
            objects: the objects to track, as for `seamark.track`.
            holders: the objects whose attributes are saved, such as the trainer and its callbacks, by name.
            beside: returns extra plain data to save. On resume, the data is available as `saved`.
            frozen: weights that snapshots omit, because the script reloads them after a failure.
            left_out: the ids of other parameters to omit from the models' state, because another object saves them.
            managed: objects to ignore when saving attributes, whichever attribute refers to them.
            loader: the training data loader. Its length is part of the run's fingerprint.

        Raises:
            Unsupported: an object can't be saved. The other methods then do nothing.
        """
        _note_calling_packages([*objects.values(), *(holder.thing for holder in holders.values())])
        # A logger may have made its folder only now.
        self._restore_first_names()
        with refused_together():
            self._beside, self._frozen = beside, FrozenWeights(frozen, _names_of_weights(objects))
            self._saved_elsewhere = [loader, *managed]
            self._attributes = AttributeState(holders, [*objects.values(), *managed])
            state, run = self._tracked(objects, {*self._frozen.ids, *left_out}), self.run
            state.setup = Setup({**objects, **self._attributes.objects})
            built = {}
            # A checkpoint that the framework has loaded has changed the objects.
            if self._script and not step:
                built = describe(self._script, objects, state.state.settings.first, {"the loader": loader})
        if self._script:
            self._script.begin_training()
        self.lifecycle.find_state(
            state,
            max_overhead=self._max_overhead,
            loaded_step=step,
            built=built,
            check=lambda saved, step: self._frozen.check(
                saved.get("frozen_weights"), step, self.directory, saved.get("frozen_sketches", ())
            ),
        )
        if self.lifecycle.pending:
            self.has_ended, self.saved = self.lifecycle.pending.saved["loop"]
            if self.has_ended and run.is_of_parent and run.may_go_back:
                self._continue_parent()
        elif step and self._was_interrupted and step != run.training.first_step and own_rank() == 0:
            tell_user(
                f"resuming from the trainer's checkpoint of step {step}, because {shown_path(self.directory)} has "
                "nothing that recent. Values that the checkpoint lacks, such as the mean loss, may differ"
            )
        self._state, state.epoch = state, self._position.present_epoch
        self.lifecycle.expect_epochs()
        self.lifecycle.loop_entered()
        state.keep_variables(Variables(baseline := _baseline_of(state, self._attributes, managed)))
        state.census.attributes = self._attributes.for_census
        script_handlers.WATCHERS.add(baseline)
        script_handlers.WATCHERS.add(self._attributes)
        self._note_end(has_ended=False)
        if own_rank() == 0:
            name_protected(name, self.directory)

    def _restore_first_names(self) -> None:
        if self._script:
            rename_in_script(self._script.outputs.first_names(), [self._trainer])

    def _continue_parent(self) -> None:
        if not self.saved or not self.saved.get(BETWEEN_EPOCHS):
            with explained():
                raise RunRefused(
                    f"--resume-from: step {self.run.step} is the state after the trainer's end, which has no position "
                    "in the data. Choose an earlier one with --resume-step: seamark checkpoints list shows the steps"
                )
        self.has_ended, self.is_between_epochs = False, True

    def _tracked(self, objects: Mapping[str, Any], left_out: set[int]) -> TrackedState:
        try:
            tracked = TrackedState(
                {**objects, **self._attributes.objects, ATTRIBUTES: self._attributes}, self._packed_loop, left_out
            )
            problem = unsavable(tracked.packed())
        except TypeError as error:
            problem = str(error)
        if problem:
            raise Unsavable(problem)
        return tracked

    # --- after a fault -------------------------------------------------------------------------------------

    def position_in(self, loader: object) -> tuple[int, int]:
        """Returns the interrupted epoch, as ``loader`` counts it, and the number of its completed batches.

        Call it before `load`.
        """
        pending = self.lifecycle.pending
        position = pending.position_in(loader, "the trainer") if pending else None
        return (position.epoch, position.taken - position.is_last_unused) if position else (0, 0)

    def load(self, *, is_last: bool = True) -> None:
        """Loads the saved state into the tracked objects and the RNGs.

        Some hooks must see the saved state, although it already includes their effects. Run such a hook between a call
        with ``is_last=False`` and a final call.
        """
        if self.lifecycle.pending and is_last:
            loaders = self.lifecycle.pending.saved.get("resting_loaders", {})
            self.lifecycle.position_reached()
            resting.put_back_states(self._other_loaders(), loaders)
            self.lifecycle.names_restored(self._attributes.restored_names)
            self._attributes.name_losses()
        elif self.lifecycle.pending:
            with explained():
                self.lifecycle.pending.load()
            self.lifecycle.code_reruns()

    def begin_rerun(self, stretch: Stretch) -> None:
        """Loads the weights that the hooks in `watching_weights` have used, which run again. Call it after `load`."""
        if self.lifecycle.pending:
            self.lifecycle.pending.begin_rerun(stretch)

    @contextlib.contextmanager
    def watching_weights(self, stretch: Stretch) -> Iterator[None]:
        """Keeps the weights that hooks use in the block, until this stretch or an earlier one comes again."""
        first_weights = self._state.first_weights if self._state and self.lifecycle.is_stepping else None
        if first_weights:
            first_weights.watch(stretch)
        try:
            yield
        finally:
            if first_weights:
                first_weights.stop()

    # --- the loop ------------------------------------------------------------------------------------------

    def epoch[Batch](self, loader: Iterable[Batch], number: int) -> Iterator[Batch]:
        """Returns an iterator over an epoch's batches.

        On resume, it skips the completed batches and loads the saved state.

        Report ``step_begins`` after fetching the first batch of a step. That batch is yielded again after a failure.
        """
        self.lifecycle.epoch_begins()
        self._position.epoch = batches = Epoch(loader, number, own_rank(), "the trainer")
        batches.restore_data = functools.partial(self.load, is_last=False)
        again = self.lifecycle.pending.go_to_batch(batches, "the trainer") if self.lifecycle.pending else []
        batches.restore_data = None
        self.passed_batches = batches.taken - len(again)
        self.load()
        return itertools.chain((again.pop() for _ in again[:]), batches)

    def end(self, *, is_early: bool = False, is_between_epochs: bool = False) -> None:
        """Keeps the final state, so that a fault in the rest of the script does not repeat the training.

        Args:
            is_early: whether the trainer stopped before its last step. An early stop after a signal leaves the run
                unfinished.
            is_between_epochs: whether a longer training would have had this very state before its next epoch.
        """
        lifecycle = self.lifecycle
        state = self._state
        script = self._script
        is_protected = lifecycle.is_stepping or lifecycle.pending is not None
        if is_protected and script and any(gather(is_early and script_handlers.stop_request())):
            return
        script_handlers.forget_requests()
        if is_protected and state:
            if not self.has_ended:
                lifecycle.loop_exhausted()
                lifecycle.confirm_end()
            # A restart after the last step has the final state only in memory.
            is_unsaved = script and script.ending.is_kept and self.run.call.state_source != "disk"
            if (not self.has_ended or is_unsaved) and lifecycle.is_stepping:
                state.first_weights.forget()
                is_first_end, self.has_ended, self._position.epoch = not self.has_ended, True, None
                self._at_end = {
                    BETWEEN_EPOCHS: is_between_epochs if is_first_end else (self.saved or {}).get(BETWEEN_EPOCHS)
                }
                with lifecycle.collectives():
                    if script and script.ending.is_kept and not self._at_end[BETWEEN_EPOCHS]:
                        script.note_dead_end(self.run.step)
                        self.run.save_newest_snapshot()
                    state.before_snapshot()
                    self.run.keep_until_exit(state)
            self.run.training.mark(self.run.step, has_ended=True)
            if script:
                script.ending.note_final_state(self.run.step)
        else:
            lifecycle.checkpoint_begins()
        # A training that has turned out to be unsupported has a directory too.
        self._note_end(has_ended=True)

    def _packed_loop(self) -> dict[str, Any]:
        # The snapshot has the variables by now.
        self._attributes.as_variables.clear()
        own = entries(loop=(self.has_ended, self._beside() | self._at_end), frozen_weights=self._frozen.packed())
        if sketches := self._frozen.sketches():
            own |= entries(frozen_sketches=sketches)
        if loaders := self._other_loaders():
            own |= entries(resting_loaders=resting.states_of(loaders))
        return own | self._position.packed_epoch() | (packed_files(self._script) if self._script else {})

    def _other_loaders(self) -> dict[str, Any]:
        """Returns the DataLoaders that the trainer and its callbacks hold, such as one for evaluations, by path."""
        left_out = set(map(id, self._saved_elsewhere))
        return {path: each for path, each in self._attributes.loaders().items() if id(each) not in left_out}

    def _note_end(self, *, has_ended: bool) -> None:
        _has_ended[urls.absolute(self.directory)] = has_ended
        if self._script:
            self._script.note_trainers(have_ended=all(_has_ended.values()))
        else:
            _remove_at_exit(os.getpid())

    def _adopt_ended(self) -> None:
        """Has this process also remove the states of trainers in the wrapped calls that it has skipped."""
        for directory in self.run.training.ended_directories:
            if os.path.basename(directory) == DIRECTORY and read_events(directory):
                _has_ended.setdefault(directory, True)


def about_later_runs(directory: str, command: Sequence[str]) -> str:
    """Returns advice on how to resume from a directory with a date in its path.

    The result is empty if a later job is likely to find the directory by itself.
    """
    output = os.path.dirname(urls.absolute(directory))
    dates = DATE.findall(urls.relative(output))
    # The user's own words are the same in the next run, but a launcher's command may make new ones each time.
    is_typed = not launched.is_below_launcher() and all(date in " ".join(command) for date in dates)
    if not dates or is_typed:
        return ""
    # Lightning's directory has a checksum of the arguments in its name.
    also = "" if os.path.basename(directory) == DIRECTORY else "keep the script's arguments the same, and "
    return (
        "the trainer's output directory has a date in its name. If a later run gets another directory, it starts at "
        f"step 0. To continue this run, {also}start the later one with --env {TRAINER_DIR}={shell_word(output)}"
    )


def _names_of_weights(objects: Mapping[str, Any]) -> dict[int, str]:
    models = ((name, thing) for name, thing in objects.items() if isinstance(thing, nn.Module))
    return {id(weight): key for name, model in models for key, weight in model.named_parameters(prefix=name)}


def _note_calling_packages(things: Iterable[object]) -> None:
    """Counts an installed package as the script if it calls the trainer, and has the class of one of ``things``."""
    defining = {package_of(method.__code__.co_filename) for method in _methods_of(things)}
    if packages := defining.intersection(map(package_of, calling_packages().values())) - PACKAGES_WITH_TRAINER:
        PACKAGES_WITH_TRAINER.update(packages)
        sort_again()


def _methods_of(things: Iterable[object]) -> list[FunctionType]:
    members = (member for thing in things for kind in type(thing).__mro__ for member in vars(kind).values())
    return [member for member in members if type(member) is FunctionType]


def _baseline_of(state: TrackedState, attributes: AttributeState, managed: Iterable[object]) -> Baseline:
    """Builds the baseline of all that the modules, optimizers and attributes reach, including the globals they use."""
    objects = state.state.objects
    roots = {name: thing for name, thing in objects.items() if isinstance(thing, nn.Module | torch.optim.Optimizer)}
    held = set(map(id, attributes.holders))
    left_alone = {*held, *map(id, managed)}

    def is_closed(thing: Any) -> bool:
        kind = type(thing)
        if issubclass(kind, (nn.Module, torch.optim.Optimizer, torch.Tensor, np.ndarray, *CONTAINERS)):
            return kind.__module__.startswith("deepspeed.")
        # A model's configuration is a dataclass. A framework that runs from a checkout counts as the script's code.
        is_of_framework = _is_of_framework(thing) and not (dataclasses.is_dataclass(kind) or is_users_class(kind))
        return id(thing) in left_alone or is_of_framework or issubclass(kind, DataLoader)

    roots |= attributes.hand_over(lambda thing: not _is_of_framework(thing) and not is_closed(thing))
    classes = (kind for holder in attributes.holders for kind in type(holder).__mro__ if is_users_class(kind))
    roots |= {kind.__qualname__: kind for kind in classes}
    attributes.as_variables.clear()
    roots["attributes"] = attributes.as_variables
    scopes = Scopes(has_loop=False)
    # The class of a module that runs as a program may not be found by its module's name.
    for method in filter(is_users_function, _methods_of(attributes.holders)):
        scopes.note_code(method.__code__, method.__globals__)
    return Baseline(scopes, roots, is_closed, wrappers=held)


def _is_of_framework(thing: object) -> bool:
    """Whether ``thing`` is a framework's class or function, or an instance of such a class."""
    named: Any = thing if issubclass(type(thing), type | FunctionType) else type(thing)
    return str(named.__module__).partition(".")[0] in FRAMEWORKS


@contextlib.contextmanager
def refused_together() -> Iterator[None]:
    """Raises `Unsupported` on all ranks if the block fails on any rank. The block must not run collectives."""
    reason = ""
    try:
        yield
    except Exception as error:
        reason = reason_of(error)
    for first in gather(reason):
        refuse(first)


def _leave_alone(reason: str) -> None:
    if reason:
        found_trainings.leave_alone(reason)


@functools.cache
def _remove_at_exit(pid: int) -> None:
    def remove() -> None:
        # Python sets last_value when the script ends by an exception.
        is_cut_off = hasattr(sys, "last_value") or is_job_interrupted()
        if os.getpid() == pid and all(_has_ended.values()) and not is_cut_off:
            for directory in _has_ended:
                remove_saved_states(directory)

    if os.environ.get("LOCAL_RANK", "0") == "0":
        atexit.register(remove)
