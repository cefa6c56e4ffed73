"""Tracks the script's running loops, and detects which of them train.

A *training loop* is the outermost loop at whose start the trained weights already existed. So a loop over epochs is one
training loop, while a loop over folds that creates a new model in each iteration contains several.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch.distributed as dist

from seamark._base.exceptions import RestartAbort
from seamark._base.user_code import TRAINING_PACKAGES, package_of
from seamark._engine.training_run import TrainingRun, UnevenLoop, explained
from seamark._engine.trainings import has_trainings
from seamark._state.encoding import from_bytes
from seamark._state.loaders.passes import taking_passes
from seamark._state.loaders.process_loaders import watch_loaders
from seamark._state.variables import kinds, scopes
from seamark._torch import gpu
from seamark._worker import script_handlers
from seamark._worker.hook_errors import contained, has_failed
from seamark._worker.running_calls import is_in_wrapped_function
from seamark._worker.step_hooks import STEP_HOOKS, timed
from seamark.integrations._core import found_trainings
from seamark.integrations._core.attaching import Unsupported, reason_of
from seamark.integrations.own_loops import headers, unseen_updates
from seamark.integrations.own_loops.iterators import ScriptIterators
from seamark.integrations.own_loops.level import Level, Saved
from seamark.integrations.own_loops.rewriting import Site
from seamark.integrations.own_loops.start import Start
from seamark.integrations.own_loops.training import OwnTraining
from seamark.integrations.runs import time_stamps
from seamark.integrations.runs.run import RUN

TRIES = 3
"""The number of executions without an update after which a loop is cold (untracked), until an optimizer steps in it."""
FAST_TURNS, FAST_SECONDS = 1_000, 0.005
"""A loop that runs ``FAST_TURNS`` iterations in ``FAST_SECONDS`` is assumed not to use torch, and runs untracked."""
MOST_TRAININGS = 32
MOST_ENDED = 16
"""The number of finished inner training loops after which an iteration gets no further snapshots."""
SINGLE_TURNS = 16
"""The number of consecutive one-iteration executions after which an inner loop counts as part of its parent's step."""
UNNOTICED_UPDATES = 3
"""The number of updates allowed outside a training loop without a warning, as for warm-up or loading a checkpoint."""
UNEVEN = "a loop has ended on some ranks while the others are still training"

_END: Any = object()


class Tracker:
    """Tracks the running loops of this process and detects training loops. The arguments come from ``hooks``."""

    def __init__(self, cold: set[str], sites: Mapping[str, Site], optimizers: Collection[Any]) -> None:
        watch_loaders()
        self._cold, self._sites, self._optimizers = cold, sites, optimizers
        self.iterators = ScriptIterators()
        self.levels: list[Level] = []
        """The running loops that train, or may still turn out to train, outermost first."""
        self._entered: list[Level] = []
        """The loop between `enter` and `resume` or `before_header`. A signal handler may add its own."""
        self._training: OwnTraining | None = None
        self._last_run: TrainingRun | None = None
        self._executions, self._idle = Counter[str](), Counter[str]()
        """For each loop site, the number of executions outside training, and the number without an update."""
        self._training_sites: set[str] = set()
        self._parts_of_steps: set[str] = set()
        """The loop sites that are only part of one step, such as loops over optimizers. They stay untracked."""
        self._reached: set[tuple[str, int]] = set()
        self._given_up: Level | None = None
        self._has_updated = self._has_voted = self._has_told_of_no_loop = False
        self._unnoticed = self._updates_alone = 0
        self._unsaid = ""
        """A warning that waits for the next update. If the missing rank has failed, the restart comes first."""
        self._backward = unseen_updates.BackwardWatch()
        self._around_backward = weakref.WeakSet[Level]()
        """The loops that were running when the ``BackwardWatch`` last checked the weights."""
        self._trained_packages: set[str] = set()
        self._single_turns = Counter[str]()

    @property
    def needs_backward_passes(self) -> bool:
        """Whether `before_backward` has to be called."""
        if self._training:
            return self._training.by_hand is not None
        return not (self._given_up or self._is_left_to_others()) and self._backward.changes <= UNNOTICED_UPDATES

    # --- the begin of a loop -------------------------------------------------------------------------------

    def enter(self, site: Site, frame: FrameType) -> bool:
        """Returns whether the loop that ``frame`` is about to begin may train. If so, call `resume` next."""
        if gpu.is_capturing():
            return False
        level = self._inner_level(site) if self._training else self._outer_level(site, frame)
        if level is None:
            self._count_idle(site)
            return False
        self._entered.append(level)
        return True

    def resume(self, evaluate: Callable[[], Any]) -> Iterable[Any] | None:
        """Returns the iterable for the ``for`` statement of the entered loop, if that has a saved state.

        Otherwise `before_header` has to be called next. ``evaluate`` returns a new value of the loop's header.
        """
        level = self._entered[-1]
        if not level.saved and not self._is_saved_training(level):
            return None
        self._entered.pop().source.evaluate = evaluate
        parts: list[Iterable[Any]] = []
        return _chained(self._turns(level, parts, is_resumed=True), parts)

    def before_header(self) -> Callable[[Any], Iterable[Any]]:
        """Starts the entered loop. Returns the function that makes the statement's iterable of the header's value.

        If the header raises an exception, Python drops that function. This closes ``turns``, which leaves the loop.
        """
        level = self._entered.pop()
        parts: list[Iterable[Any]] = []
        next(turns := self._turns(level, parts, is_resumed=False))

        def after_header(value: Any) -> Iterable[Any]:
            level.source.evaluate = lambda: value
            try:
                # In a generator, a StopIteration from __iter__ would change its meaning.
                level.items.iterator()
            except BaseException:
                turns.close()
                raise
            next(turns)
            return _chained(turns, parts)

        return after_header

    def _outer_level(self, site: Site, frame: FrameType) -> Level | None:
        has_group = dist.is_initialized() or os.environ.get("WORLD_SIZE", "1") == "1"
        if self._given_up or taking_passes() or not has_group or self._is_left_to_others():
            return None
        is_candidate = site.speaks_of_training or len(self._optimizers) > 0
        if not is_candidate and not self.levels:
            return None
        level = Level(site, self._executions[site.name])
        self._executions[site.name] += 1
        self._count_in_parent(level)
        if is_candidate:
            RUN.agree()
            self._count_packages(level)
            with (
                # A saved training must not begin again as if there were none.
                contained(*[Exception] * ((site.name, level.number) in RUN.saved_loops)),
                # What only the header uses belongs to the loop's position. Stored states rely on that.
                scopes.as_if_at(frame, headers.end_of_header(frame.f_code, frame.f_lasti)),
            ):
                level.start = Start(self._optimizers, is_first=not RUN.trainings)
                if time_stamps.put_back(level.start.baseline, (site.name, level.number)):
                    level.start = Start(self._optimizers, is_first=not RUN.trainings)
        return level

    def _inner_level(self, site: Site) -> Level | None:
        training = self._training
        assert training is not None
        if taking_passes() or len(self.levels[-1].ended) >= MOST_ENDED:
            return None
        level = Level(site, 0)
        level.number = self._count_in_parent(level)
        if training.pending:
            if not (plan := self.levels[-1].planned.pop((site.name, level.number), None)):
                return None
            self._plan(level, plan)
            training.go_back_to(level.entry)
        elif training.run and (site.name in self._training_sites or not self._idle[site.name]):
            level.entry = training.before_inner_loop()
        return level

    def _count_in_parent(self, level: Level) -> int:
        if not self.levels:
            return 0
        executions = self.levels[-1].executions
        level.number_in_parent = executions[level.site.name]
        executions[level.site.name] += 1
        return level.number_in_parent

    def _plan(self, level: Level, plan: list[Saved]) -> None:
        """Prepares ``level`` to resume from ``plan[0]``. The remaining entries are the loops nested inside it."""
        level.saved = saved = plan[0]
        level.entry, level.top, level.ended, level.trains = saved["entry"], saved["top"], list(saved["ended"]), True
        inner = [[from_bytes(ended) | {"has_ended": True}] for ended in saved["ended"]] + (
            [plan[1:]] if plan[1:] else []
        )
        level.planned = {(found[0]["site"], found[0]["number"]): found for found in inner}
        level.has_inner = bool(inner or level.top)
        for name in (saved["site"], *(name for name, _ in level.planned)):
            self._training_sites.add(name)
            self._cold.discard(name)
        self._count_packages(level)

    def _count_packages(self, *new: Level) -> None:
        """Updates the set of installed packages that are treated as user code.

        A package counts as the script's code while its loop may train, and for good once it has trained.
        """
        levels = [*self.levels, *new]
        self._trained_packages |= {package_of(level.site.file) for level in levels if level.trains}
        packages = {*self._trained_packages, *(package_of(level.site.file) for level in levels)} - {""}
        if packages != TRAINING_PACKAGES:
            TRAINING_PACKAGES.symmetric_difference_update(packages ^ TRAINING_PACKAGES)
            kinds.sort_again()

    def _is_left_to_others(self) -> bool:
        return (
            found_trainings.has_found_trainer() or is_in_wrapped_function() or (has_trainings() and not RUN.trainings)
        )

    def _count_idle(self, site: Site) -> None:
        self._idle[site.name] += 1
        if self._idle[site.name] >= TRIES and site.name not in self._training_sites:
            self._cold.add(site.name)

    # --- the turns -----------------------------------------------------------------------------------------

    def _turns(self, level: Level, following: list[Iterable[Any]], *, is_resumed: bool) -> Generator[Any, None, None]:
        """Yields the loop's items. Unless it ``is_resumed``, it first pauses before and after the loop's header."""
        self.levels.append(level)
        try:
            if not is_resumed:
                with level.items.beginning():
                    yield None
                yield None
            # Items are yielded from a list. A variable would keep the item alive after the script's "del batch".
            with explained():
                item = self._go_back(level) if is_resumed else []
            has_ended = bool(level.saved and level.saved.get("has_ended"))
            while item:
                yield item.pop()
            if has_ended:
                # With the later weights, the script may not leave the loop where it did the first time.
                next(level.items, None)
                return
            while True:
                if not level.trains and level.items.taken and not level.items.has_data_loader:
                    is_over = yield from self._quick_turns(level, following)
                    if is_over:
                        return
                item.append(next(level.items, _END))
                if item[0] is _END:
                    break
                if level.items.taken == 1:
                    level.note_first_item(item[0])
                elif level.items.taken in unseen_updates.TURNS:
                    self._look_for_unseen_updates(level)
                self._at_top(level)
                yield item.pop()
            level.is_exhausted = True
            self._at_end(level)
        finally:
            self._leave(level)

    def _quick_turns(self, level: Level, following: list[Iterable[Any]]) -> Generator[Any, None, bool]:
        """Yields and counts items without tracking them, until the loop trains.

        Returns True if the loop needs no further tracking.
        """
        items, began, executions = level.items.iterator(), time.monotonic(), level.executions
        level.counted, item = level.items.taken, dict[int, Any]()
        for item[0] in _Taking(items):
            level.counted += 1
            if executions:
                executions.clear()
            if level.counted in unseen_updates.TURNS:
                self._look_for_unseen_updates(level)
            yield item.pop(0)
            if level.trains:
                return False
            if level.counted == FAST_TURNS and time.monotonic() - began < FAST_SECONDS:
                following.append(_Taking(items))
                break
        return True

    def _look_for_unseen_updates(self, level: Level) -> None:
        if self._training is None and not self._given_up and not self._is_left_to_others():
            with contained():
                unseen_updates.examine(level.site, self._optimizers, level.weights)

    @timed
    def _at_top(self, level: Level) -> None:
        training = self._training
        self._refuse_if_not_passed(level)
        level.executions.clear()
        level.ended, level.top = [], None
        self._cold -= level.to_warm
        if training is None or not level.trains or training.pending:
            return
        is_first = training.run is None
        try:
            self._snapshot(training, level)
        except BaseException:
            # A ValueError at the start names an invalid setting.
            with self._with_other_ranks(*[ValueError] * is_first):
                raise

    @contextlib.contextmanager
    def _with_other_ranks(self, *passing: type[Exception]) -> Iterator[None]:
        """Guards Seamark code that runs collectives.

        After an internal error, training continues without snapshots and their collectives.
        """
        try:
            with contained(Unsupported, RuntimeError, *passing) as errors, explained():
                try:
                    yield
                except UnevenLoop:
                    raise Unsupported(UNEVEN) from None
            if errors:
                self._give_up("")
        except Unsupported as reason:
            self._give_up(str(reason))

    def _snapshot(self, training: OwnTraining, level: Level) -> None:
        if training.run is None:
            self._open(training)
        if training.state.is_cut_short:
            training.state.is_cut_short = script_handlers.stop_request() > 0
        if level.has_inner:
            level.top = training.moment()
            training.state.is_in_last_epoch = level.items.taken == level.items.length
        if self._has_updated:
            self._has_updated = self._has_voted = False
            if has_failed():
                RUN.leave_unprotected()
            training.snapshot()
            done = training.run.step - training.run.first_step if training.run else 0
            # A generator for the evaluation may begin much later than the training.
            if done > 1 and done.bit_count() == 1 and training.state.variables:
                own = [id(vars(each.source).get("value")) for each in self.levels]
                cure = (
                    "an iterator's position is saved only from the script's first next(it) on, or if the iterator is "
                    "created in a loop's header"
                )
                with contained():
                    training.state.variables.name_iterators(own, cure, but_unused=True)
        elif level.items.taken > 1 and not level.has_inner:
            training.state.gradients.keep_all()
        if level is not training.outermost and not level.has_inner:
            level.has_older_variables = not training.has_snapshot and level.items.taken != level.items.length
            if not level.has_older_variables:
                level.variables = training.small_variables(looks=not training.has_snapshot)

    @timed
    def _at_end(self, level: Level) -> None:
        training = self._training
        self._refuse_if_not_passed(level)
        if training and training.run and level.trains and not training.pending:
            with self._with_other_ranks():
                if self._has_updated and not self._has_voted:
                    self._has_voted = True
                    training.vote_on_end()
                elif level is training.outermost and not self._has_voted:
                    training.run.vote_on_end()
                if level is training.outermost:
                    # The script may destroy the process group next, which the vote still uses.
                    training.run.wait_for_vote()
                    training.run.check(training.state)
                    if not training.state.is_cut_short:
                        script_handlers.forget_requests()

    def _leave(self, level: Level) -> None:
        if level not in self.levels:
            return
        # An exception that is being handled may hold the inner loops for longer.
        del self.levels[self.levels.index(level) :]
        training, self._given_up = self._training, None if level is self._given_up else self._given_up
        if not level.trains and len(level.stepped) > 1:
            self._parts_of_steps.add(level.site.name)
            self._cold.add(level.site.name)
        elif not level.trains:
            self._count_idle(level.site)
        elif training and level is training.outermost:
            self._training, self._last_run = None, training.run or self._last_run
            self._backward, self._unnoticed = unseen_updates.BackwardWatch(), 0
            with contained():
                training.close()
        elif training and not training.pending and self.levels:
            has_break = not level.is_exhausted and ": while" not in level.site.name
            training.state.is_cut_short |= has_break and script_handlers.stop_request() > 0
            with contained():
                final = training.small_variables() if level.has_older_variables else None
                self.levels[-1].ended.append(level.packed_at_end(final))
        elif training and training.pending and level.saved:
            with contained():
                training.go_back_to(None, level.saved.get("final variables"))
        if self._training is None:
            self._count_packages()
        elif level.trains and not level.has_inner and not self._training.pending:
            self._count_single_turn(level)
        level.close()

    def _count_single_turn(self, level: Level) -> None:
        """Stops following an inner loop that always has one iteration, as in off-policy reinforcement learning."""
        name = level.site.name
        self._single_turns[name] = (self._single_turns[name] + 1) * (level.items.length == 1)
        if self._single_turns[name] >= SINGLE_TURNS and self.levels:
            self._parts_of_steps.add(name)
            self._cold.add(name)
            self.levels[-1].has_inner = len(self.levels[-1].ended) > 1

    # --- the training --------------------------------------------------------------------------------------

    def before_update(self, optimizer: Any, *, has_closure: bool = False) -> None:
        """Records a weight update. Call it before every optimizer step, even one that a GradScaler may skip."""
        if self._given_up or self._is_left_to_others():
            if not RUN.trainings:
                RUN.leave_unprotected()
            # With a closure, the step's collectives come after this hook.
            self._updates_alone += bool(self._unsaid)
            if (reason := self._unsaid) and self._updates_alone > has_closure:
                self._unsaid = ""
                found_trainings.leave_alone(reason, is_trainer=False)
            return
        if gpu.is_capturing():
            unseen_updates.tell_of_capture()
            return
        levels = self.levels
        if levels and levels[-1].trains and not levels[-1].has_inner and self._training and not STEP_HOOKS.observe:
            self._has_updated, self._has_voted = True, False
            return
        for level in levels:
            level.weights.clear()
        # With a closure, the forward pass is still to come.
        parent = levels[-2] if len(levels) > 1 and not has_closure else None
        if levels and levels[-1].is_part_of_step(optimizer, parent):
            levels = levels[:-1]
        self._note_update(optimizer, levels)

    def before_backward(self, outputs: Any, *, is_in_script: bool) -> None:
        """Finds and counts the steps of a loop without an optimizer of torch, or warns that they are not protected."""
        if gpu.is_capturing():
            return
        if self._training and (by_hand := self._training.by_hand):
            sites = [level.site.name for level in self.levels]
            if is_in_script and by_hand.site in sites:
                self._note_update(by_hand, self.levels[: sites.index(by_hand.site) + 1])
            return
        if (weights := self._backward.changed_weights(outputs, has_optimizer=bool(self._optimizers))) is None:
            return
        # The innermost loop around both passes makes the steps. Any loop inside of it only accumulates gradients.
        around = [level for level in self.levels if level in self._around_backward]
        self._around_backward = weakref.WeakSet(self.levels if is_in_script else ())
        if weights and around and not self._optimizers:
            self._note_update(unseen_updates.HandUpdates(around[-1].site.name, weights), around)
        elif self._backward.changes > UNNOTICED_UPDATES:
            self._tell_that_no_loop_is_found()

    def _note_update(self, optimizer: Any, levels: list[Level]) -> None:
        if self._training is None:
            self._begin_training(optimizer, levels)
        if (training := self._training) is None:
            return
        self._has_updated, self._has_voted = True, False
        if optimizer is not training.by_hand and not training.start.has_weights_of(optimizer):
            return
        own = levels[levels.index(training.outermost) :]
        if not own[-1].trains:
            for level, inner in itertools.zip_longest(own, own[1:]):
                if level is not training.outermost and not level.trains:
                    level.number, level.start = level.number_in_parent, None
                level.items.count(max(level.counted, level.items.taken))
                level.trains, level.has_inner = True, level.has_inner or inner is not None
                self._training_sites.add(level.site.name)
            self._count_packages()
        if self._cold and (training.run is None or training.has_snapshot or own[-1].has_inner):
            own[-1].to_warm |= self._cold_sites_around()
        training.before_update(optimizer, own[-1])

    def _begin_training(self, optimizer: Any, levels: list[Level]) -> None:
        owner = next((level for level in levels if level.start and level.start.has_weights_of(optimizer)), None)
        if owner is None:
            warmed = self._cold_sites_around()
            self._cold -= warmed
            self._training_sites |= warmed
            self._unnoticed += 1
            if self._unnoticed > UNNOTICED_UPDATES:
                self._tell_that_no_loop_is_found()
            return
        try:
            if len(RUN.trainings) >= MOST_TRAININGS:
                raise Unsupported(
                    f"the script has reached the limit of {MOST_TRAININGS} training loops, each of which a restart "
                    "has to pass through"
                )
            self._training = OwnTraining(self.levels, owner, optimizer, self.iterators)
        except Exception as error:
            self._given_up = owner
            found_trainings.leave_alone(reason_of(error), is_trainer=False)

    def _tell_that_no_loop_is_found(self) -> None:
        if not self._has_told_of_no_loop and not self._unsaid:
            self._has_told_of_no_loop = True
            found_trainings.tell_of_updates(*unseen_updates.place_of_update(has_optimizer=bool(self._optimizers)))

    def _cold_sites_around(self) -> set[str]:
        """Returns the names of the cold loop sites that the script is currently inside."""
        places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(sys._getframe())]
        cold = (self._sites[name] for name in self._cold - self._parts_of_steps if name in self._sites)
        return {site.name for site in cold if any(file == site.file and line in site.lines for file, line in places)}

    def _open(self, training: OwnTraining) -> None:
        if not training.have_all_ranks_come():
            self._unsaid = f"not all ranks train in the loop at {training.outermost.site}"
            raise Unsupported("")
        if (earlier := RUN.saved_loops) and earlier[-1] not in self._reached:
            raise RestartAbort(
                f"the saved state in {RUN.directory} does not fit this script: it was saved by the loop "
                f"'{earlier[-1][0]}', and the script trains at {training.outermost.site} without having reached that "
                "loop. Continue with the script that has saved it, or remove that directory to start again"
            )
        self._put_last_run_away()
        training.open(is_at_begin=False)
        found_trainings.note_found(is_trainer=False)
        training.name()

    def _put_last_run_away(self) -> None:
        if run := self._last_run:
            self._last_run = None
            run.postpone_newest_snapshot()

    def _give_up(self, reason: str) -> None:
        training, self._training = self._training, None
        assert training is not None
        self._given_up = training.outermost
        for level in self.levels:
            level.trains = False
        with contained():
            training.close()
        if reason:
            found_trainings.leave_alone(reason, is_trainer=False)

    # --- the way back --------------------------------------------------------------------------------------

    def _is_saved_training(self, level: Level) -> bool:
        return self._training is None and bool(level.start) and (level.site.name, level.number) in RUN.saved_loops

    def _go_back(self, level: Level) -> list[Any]:
        """Fast-forwards a saved loop, and returns a list with the item to resume at. It is empty for other loops."""
        if self._is_saved_training(level):
            self._reached.add((level.site.name, level.number))
            self._put_last_run_away()
            try:
                self._training = OwnTraining(self.levels, level, None, self.iterators)
            except Unsupported as reason:
                raise RestartAbort(f"the run in {RUN.directory} can't resume, because {reason}") from None
            found_trainings.note_found(is_trainer=False)
            level.trains, self._has_updated = True, False
            if plan := self._training.open(is_at_begin=True):
                self._plan(level, plan)
        if not (saved := level.saved) or not (training := self._training):
            return []
        if level.planned or saved.get("has_ended"):
            to_top = functools.partial(training.go_back_to, saved["top"], saved.get("variables"))
            again = level.go_to(saved, to_top)
            to_top()
        else:
            again = level.go_to(saved, training.preview_variables)
            self._has_updated = False
            for passed in self.levels:
                passed.saved = None
            training.load()
        return again

    def _refuse_if_not_passed(self, level: Level) -> None:
        if level.saved:
            with explained():
                raise RestartAbort(self._not_passed(level))

    def _not_passed(self, level: Level) -> str:
        inner = "".join(f" '{site}'" for site, _ in list(level.planned)[-1:])
        return (
            f"the saved state in {RUN.directory} does not fit this script: an iteration of the loop at {level.site} "
            f"has ended without reaching the saved iteration of the inner loop{inner}. Continue with the script that "
            "has saved it, or remove that directory to start again"
        )


class _Taking:
    """Wraps an iterator so that a ``for`` statement does not call its ``__iter__`` a second time."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


def _chained(turns: Iterator[Any], parts: list[Iterable[Any]]) -> Iterable[Any]:
    """Returns an iterator over ``turns``, and then over what that adds to the empty list ``parts``."""
    parts.append(turns)
    # The list lets go of the generator when the statement lets go of this chain, as at a break.
    return itertools.chain.from_iterable(_taken_from(parts))


def _taken_from(parts: list[Iterable[Any]]) -> Iterator[Iterable[Any]]:
    while parts:
        yield parts.pop(0)
