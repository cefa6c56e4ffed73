"""The adapter for custom loops: follows the script's running loops, and reports those that train to a `Lifecycle`.

A *training loop* is the outermost loop at whose start the trained weights already existed. So a loop over epochs is one
training loop, while a loop over folds that creates a new model in each iteration contains several.
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from types import FrameType
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from seamark._auto.adapters import found_trainings
from seamark._auto.adapters.attaching import Unsupported, reason_of
from seamark._auto.adapters.one_name import rename_in_script
from seamark._auto.loops import headers, time_stamps, unseen_updates
from seamark._auto.loops.chaining import Taking, chained
from seamark._auto.loops.cursor import Cursor, does_not_fit_script, missed_inner_loop
from seamark._auto.loops.discovery import Discovery
from seamark._auto.loops.iterators import ScriptIterators
from seamark._auto.loops.lent import LentIterator, note_rewrapped, started_generators_in
from seamark._auto.loops.level import Level
from seamark._auto.loops.loop_end import save_final_state
from seamark._auto.loops.meeting import Meeting
from seamark._auto.loops.rewriting import Site
from seamark._auto.loops.start import Start
from seamark._auto.loops.stray_updates import StrayUpdates
from seamark._auto.loops.training_packages import TrainingPackages
from seamark._auto.run.script_run import ScriptRun
from seamark._base.aborts import RunRefused
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import MAX_OVERHEAD, SAVE_EVERY
from seamark._engine.lifecycle import Lifecycle
from seamark._engine.save_schedule import FOR_AUTO_RESUME
from seamark._engine.training_run import TrainingRun, explained
from seamark._engine.trainings import has_trainings
from seamark._state.loaders.passes import taking_passes
from seamark._state.loaders.process_loaders import AT_FIRST_PASS, watch_loaders
from seamark._state.variables import scopes
from seamark._torch import gpu
from seamark._torch.hooks import BackwardHook
from seamark._worker.activity.steps import STEPS
from seamark._worker.activity.updates import UPDATES
from seamark._worker.calls.running_calls import current_call, is_in_wrapped_function
from seamark._worker.errors.hook_errors import contained
from seamark._worker.stops import script_handlers
from seamark._worker.stops.preemption import has_sigterm

FAST_ITERATIONS, FAST_SECONDS = 1_000, 0.005
"""A loop that runs ``FAST_ITERATIONS`` times in ``FAST_SECONDS`` is assumed not to use torch, and runs untracked."""
MAX_TRAINING_LOOPS = 32
MAX_FINISHED_INNER_LOOPS = 16
"""The number of finished inner training loops after which an iteration gets no further snapshots."""

_END: Any = object()


class Tracker:
    """Tracks the running loops of this process and detects training loops. The arguments come from ``loop_hooks``."""

    def __init__(
        self,
        run: ScriptRun,
        cold: set[str],
        sites: Mapping[str, Site],
        optimizers: Collection[Any],
        backward_hook: BackwardHook,
        script: tuple[int, int] | None,
    ) -> None:
        watch_loaders()
        AT_FIRST_PASS.append(functools.partial(found_trainings.expect_training, optimizers))
        self._run = run
        self._discovery, self._optimizers, self._backward_hook = Discovery(cold, sites), optimizers, backward_hook
        self._thread = script[1] if script and script[0] == os.getpid() else None
        """The thread that runs the script; None in a forked child. Asking for the process would be a system call."""
        os.register_at_fork(after_in_child=self._note_fork)
        self.iterators = ScriptIterators()
        self.levels: list[Level] = []
        """The running loops that train, or may still turn out to train, outermost first."""
        self._entered: list[Level] = []
        """The loop between `enter` and `resume` or `before_header`. A signal handler may add its own."""
        self._cursor: Cursor | None = None
        """The running training loop, from its first update or from the start of its resume."""
        self._lifecycle: Lifecycle | None = None
        """The lifecycle of `_cursor`, once all ranks are known to train in that loop."""
        self._calm: Level | None = None
        """The innermost loop, while its iterations are plain steps for which `_before_iteration` has no other work.

        It is reset whenever a loop begins or ends, and when an update is examined.
        """
        self._meeting: Meeting | None = None
        self._last_run: TrainingRun | None = None
        self._executions = Counter[str]()
        """For each loop site, the number of executions outside training."""
        self._reached: set[tuple[str, int]] = set()
        self._unprotected_loop: Level | None = None
        self._has_updated = self._has_voted = False
        self._strays = StrayUpdates(optimizers)
        self._packages = TrainingPackages()

    def _note_fork(self) -> None:
        self._thread = None

    # --- the start of a loop -------------------------------------------------------------------------------

    def enter(self, site: Site, frame: FrameType) -> bool:
        """Returns whether the loop that ``frame`` is about to begin may train. If so, call `resume` next."""
        if gpu.is_capturing():
            return False
        self._calm, self._backward_hook.is_enabled = None, True
        level = self._inner_level(site) if self._cursor else self._outer_level(site, frame)
        if level is None:
            self._discovery.note_no_update(site.name)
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
        return chained(self._iterate(level, parts, is_resumed=True), parts)

    def before_header(self) -> Callable[[Any], Iterable[Any]]:
        """Starts the entered loop. Returns the function that makes the statement's iterable of the header's value.

        If the header raises an exception, Python drops that function. That closes the generator, and leaves the loop.
        """
        level = self._entered.pop()
        parts: list[Iterable[Any]] = []
        next(iterations := self._iterate(level, parts, is_resumed=False))

        def after_header(value: Any) -> Iterable[Any]:
            level.source.evaluate = lambda: value
            try:
                # In a generator, a StopIteration from __iter__ would change its meaning.
                iterator = level.items.iterator()
            except BaseException:
                iterations.close()
                raise
            if self._cursor:
                note_rewrapped(each for each in started_generators_in(iterator) if self._is_older(each, level))
            next(iterations)
            return chained(iterations, parts)

        return after_header

    def lend(self, iterator: Any, site: str) -> Any:
        """Returns the object from which the header of the loop ``site``, or any call of ``islice``, has to take items.

        That is ``iterator`` itself, unless it is older than a running loop, and so needs a position of its own.
        """
        own = self.levels[-1] if self.levels[-1].site.name == site and not self.levels[-1].items.taken else None
        is_wanted = own.source.loans.is_wanted if own else None
        if is_wanted is False or (own is None and taking_passes()):
            return iterator
        is_old = is_wanted or self._is_older(iterator, own)
        if (followed := self.iterators.to_lend(iterator, is_old=is_old)) is None:
            return iterator
        return own.source.loans.add(followed) if own else LentIterator(followed)

    def _is_older(self, thing: object, own: Level | None) -> bool:
        """Whether the script had ``thing`` already when it entered one of the running loops other than ``own``."""
        return any(level.start and level.start.baseline.node_of(thing) for level in self.levels if level is not own)

    def _outer_level(self, site: Site, frame: FrameType) -> Level | None:
        has_group = dist.is_initialized() or os.environ.get("WORLD_SIZE", "1") == "1"
        if self._unprotected_loop or taking_passes() or not has_group or self._has_other_adapter():
            return None
        is_candidate = site.speaks_of_training or len(self._optimizers) > 0
        if not is_candidate and not self.levels:
            return None
        level = Level(site, self._executions[site.name])
        self._executions[site.name] += 1
        self._count_in_parent(level)
        if is_candidate:
            self._run.agree()
            self._packages.update([*self.levels, level])
            with (
                # A saved training must not begin again as if there were none.
                contained(*[Exception] * (level.key in self._run.saved_loops)),
                # What only the header uses belongs to the loop's position. Stored states rely on that.
                scopes.as_if_at(frame, headers.end_of_header(frame.f_code, frame.f_lasti)),
            ):
                if level.key in self._run.saved_loops:
                    rename_in_script(self._run.outputs.first_names())
                level.start = Start(self._run, self._optimizers)
                if time_stamps.put_back(self._run, level.start.baseline, level.key):
                    level.start = Start(self._run, self._optimizers)
                level.start.read_data(is_likely=site.speaks_of_training)
        return level

    def _inner_level(self, site: Site) -> Level | None:
        cursor, lifecycle = self._cursor, self._lifecycle
        assert cursor is not None
        if taking_passes() or len(self.levels[-1].ended) >= MAX_FINISHED_INNER_LOOPS:
            return None
        level = Level(site, 0)
        level.number = self._count_in_parent(level)
        if lifecycle and lifecycle.pending:
            if not (plan := self.levels[-1].planned.pop(level.key, None)):
                return None
            level.plan(plan)
            self._note_plan(level)
            cursor.rewind(level.entry)
        elif lifecycle and self._discovery.may_train(site.name):
            lifecycle.inner_loop_entered()
            level.entry = cursor.moment()
        return level

    def _count_in_parent(self, level: Level) -> int:
        if not self.levels:
            return 0
        executions = self.levels[-1].executions
        level.number_in_parent = executions[level.site.name]
        executions[level.site.name] += 1
        return level.number_in_parent

    def _note_plan(self, level: Level) -> None:
        self._discovery.note_training([level.site.name, *(name for name, _ in level.planned)])
        if level.saved and not level.saved.get("has_ended"):
            self._discovery.note_inner_loop(level.site.name, len(level.planned) - 1)
        self._packages.update([*self.levels, level])

    def _has_other_adapter(self) -> bool:
        return (
            found_trainings.has_found_trainer()
            or is_in_wrapped_function()
            or (has_trainings() and not self._run.trainings)
        )

    # --- the iterations ------------------------------------------------------------------------------------

    def _iterate(self, level: Level, following: list[Iterable[Any]], *, is_resumed: bool) -> Generator[Any, None, None]:
        """Yields the loop's items. Unless it ``is_resumed``, it first pauses before and after the loop's header."""
        self.levels.append(level)
        try:
            if not is_resumed:
                with level.items.beginning():
                    yield None
                yield None
            # Items are yielded from a list. A variable would keep the item alive after the script's "del batch".
            with explained():
                item = self._seek(level) if is_resumed else []
            has_ended = bool(level.saved and level.saved.get("has_ended"))
            while item:
                yield item.pop()
            if has_ended:
                # With other weights, the script may not leave the loop where it did the first time.
                next(level.items, None)
                return
            items = level.items
            while True:
                if not level.trains and items.taken and not items.has_data_loader:
                    is_over = yield from self._count_iterations(level, following)
                    if is_over:
                        return
                item.append(next(items, _END))
                if item[0] is _END:
                    break
                if self._calm is level and self._has_updated and (lifecycle := self._lifecycle):
                    self._has_updated = False
                    lifecycle.step_ended()
                    lifecycle.step_begins()
                    if STEPS.is_observed or items.taken == items.length:
                        self._keep_variables(level, lifecycle)
                else:
                    if items.taken == 1:
                        level.note_first_item(item[0])
                    elif items.taken in unseen_updates.TURNS:
                        self._look_for_unseen_updates(level)
                    self._before_iteration(level)
                yield item.pop()
            level.is_exhausted = True
            self._after_last_iteration(level)
        except GeneratorExit:
            if level.saved and self._cursor and level is self._cursor.outermost:
                self._note_early_exit(level, sys._getframe().f_back)
            raise
        finally:
            self._leave(level)

    def _count_iterations(self, level: Level, following: list[Iterable[Any]]) -> Generator[Any, None, bool]:
        """Yields and counts items without tracking them, until the loop trains.

        Returns True if the loop needs no further tracking.
        """
        items, began, executions = level.items.iterator(), time.monotonic(), level.executions
        level.counted, item = level.items.taken, dict[int, Any]()
        for item[0] in Taking(items):
            level.counted += 1
            if executions:
                executions.clear()
            if level.counted in unseen_updates.TURNS:
                self._look_for_unseen_updates(level)
            yield item.pop(0)
            if level.trains:
                return False
            if level.counted == FAST_ITERATIONS and time.monotonic() - began < FAST_SECONDS:
                following.append(Taking(items))
                break
        return True

    def _look_for_unseen_updates(self, level: Level) -> None:
        if self._cursor is None and not self._unprotected_loop and not self._has_other_adapter():
            with contained():
                unseen_updates.examine(level.site, self._optimizers, level.weights)

    def _before_iteration(self, level: Level) -> None:
        """Reports the boundary between two steps, if an update has followed the last one."""
        if level.saved:
            self._miss_position(level)
        level.executions.clear()
        level.ended, level.top = [], None
        self._discovery.cold -= level.to_warm
        if not (cursor := self._cursor):
            return
        if not level.trains:
            if level.entry and level.items.taken == 1:
                cursor.state.first_weights.loop_begins(level.site.name)
            return
        if not (lifecycle := self._lifecycle or self._open_after_first_step(cursor)) or lifecycle.pending:
            return
        if cursor.state.is_cut_short:
            cursor.state.is_cut_short = script_handlers.stop_request() > 0
        if level.has_inner:
            cursor.forget_weights(level)
            cursor.keep_top(level)
            cursor.state.is_in_last_epoch = level.items.taken == level.items.length
        if self._has_updated:
            self._has_updated = self._has_voted = False
            lifecycle.step_ended()
            if level.has_inner and cursor.can_anchor(level):
                lifecycle.epoch_begins()
            lifecycle.step_begins()
        elif level.items.taken > 1 and not level.has_inner:
            cursor.state.gradients.keep_all()
        if level.has_inner and self._cursor:
            cursor.watch_weights(level)
        self._keep_variables(level, lifecycle)

    def _keep_variables(self, level: Level, lifecycle: Lifecycle) -> None:
        """Keeps the variables with which an inner loop may have to repeat this iteration, and updates `_calm`."""
        self._calm = None
        if not (cursor := self._cursor) or level.has_inner:
            return
        if level is not cursor.outermost:
            has_snapshot = STEPS.is_observed and lifecycle.run.has_snapshot
            level.has_older_variables = not has_snapshot and level.items.taken != level.items.length
            if not level.has_older_variables:
                level.variables = cursor.small_variables(looks=not has_snapshot)
                return
        has_work = level.executions or level.ended or level.to_warm & self._discovery.cold or cursor.state.is_cut_short
        if level is self.levels[-1] and not has_work:
            self._calm = level

    def _after_last_iteration(self, level: Level) -> None:
        if level.saved:
            self._miss_position(level)
        cursor, lifecycle = self._cursor, self._lifecycle
        if not (cursor and lifecycle and level.trains) or lifecycle.pending:
            return
        is_outermost = level is cursor.outermost
        if not self._has_voted and (self._has_updated or is_outermost):
            if self._has_updated:
                self._has_voted = True
                lifecycle.step_ended()
            lifecycle.loop_exhausted(ends_epoch=not is_outermost and self._ends_epoch(cursor, level))
        if is_outermost:
            lifecycle.confirm_end()
            if self._cursor and not cursor.state.is_cut_short:
                script_handlers.forget_requests()

    def _ends_epoch(self, cursor: Cursor, level: Level) -> bool:
        """Whether the inner loop ``level`` is expected to be the last that trains in its epoch."""
        parent = self.levels[self.levels.index(level) - 1]
        has_more = self._discovery.expects_inner_loop(parent.site.name, len(parent.ended) + 1)
        return not has_more and cursor.can_anchor(parent)

    def _leave(self, level: Level) -> None:
        if level not in self.levels:
            return
        self._calm = None
        # An exception that is being handled may hold the inner loops for longer.
        del self.levels[self.levels.index(level) :]
        cursor, name = self._cursor, level.site.name
        is_seeking = self._lifecycle is not None and self._lifecycle.pending is not None
        self._unprotected_loop = None if level is self._unprotected_loop else self._unprotected_loop
        self._backward_hook.is_enabled = True
        if not level.trains and len(level.stepped) > 1:
            self._discovery.note_part_of_step(name)
        elif not level.trains:
            self._discovery.note_no_update(name)
        elif cursor and level is cursor.outermost:
            self._last_run = self._lifecycle.run if self._lifecycle else self._last_run
            self._strays.count_anew()
            if self._run.ending.is_kept and self._lifecycle and self._lifecycle.is_stepping:
                with contained():
                    save_final_state(self._lifecycle.run, cursor, has_updated=self._has_updated)
            self._close()
        elif cursor and not is_seeking and self.levels:
            has_break = not level.is_exhausted and ": while" not in name
            cursor.state.is_cut_short |= has_break and script_handlers.stop_request() > 0
            self._after_inner_loop(cursor, level, self.levels[-1])
        elif cursor and is_seeking and level.saved:
            with contained():
                cursor.pass_ended_loop(level.saved)
        if self._cursor is None:
            self._packages.update(self.levels)
        level.close()

    def _after_inner_loop(self, cursor: Cursor, level: Level, parent: Level) -> None:
        """Keeps what a resume in a later inner loop of ``parent`` needs to pass the training loop ``level``."""
        with contained():
            final = cursor.small_variables() if level.has_older_variables else None
            parent.ended.append(level.packed_at_end(final))
            cursor.note_ended_loop(parent)
        if not level.has_inner and self._discovery.note_length(level.site.name, level.items.length):
            parent.has_inner = len(parent.ended) > 1
        cursor.forget_weights(parent, only_inner=parent.has_inner)
        is_expected = self._discovery.expects_inner_loop(parent.site.name, len(parent.ended))
        if parent.ended and (is_expected or (parent.has_inner and cursor.has_epochs(parent))):
            cursor.watch_weights(parent, is_expected=is_expected)

    # --- the training --------------------------------------------------------------------------------------

    def on_optimizer_step(self, optimizer: Any, has_closure: bool) -> None:
        """Listens to the optimizer hook. In a step far from a snapshot, it only notes that there was an update."""
        if threading.get_ident() != self._thread:
            return
        levels = self.levels
        is_plain = not STEPS.is_observed and (self._calm or (levels and levels[-1].trains and not levels[-1].has_inner))
        if is_plain and not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
            self._has_updated, self._has_voted = True, False
            return
        with contained():
            self._examine_update(optimizer, has_closure=has_closure)

    def before_update(self, optimizer: Any) -> None:
        """Records an update that the optimizer hook may not see, because a loss scaler may skip it."""
        self.on_optimizer_step(optimizer, has_closure=False)
        if self._lifecycle:
            self._lifecycle.update_begins()

    def _examine_update(self, optimizer: Any, *, has_closure: bool) -> None:
        if self._unprotected_loop or self._has_other_adapter():
            if not self._run.trainings:
                self._run.leave_unprotected()
            if found_trainings.has_found_trainer() and not self._strays.deferred_warning and not self._cursor:
                UPDATES.forget(self.on_optimizer_step)
                self._backward_hook.remove()
            self._strays.note_unprotected(has_closure=has_closure)
            return
        if gpu.is_capturing():
            unseen_updates.tell_of_capture()
            return
        # A resume would skip the iterations of a loop that has only saved, such as a loop over callbacks.
        if unseen_updates.is_for_state_dict():
            return
        levels = self.levels
        for level in levels:
            level.weights.clear()
        # With a closure, the forward pass is still to come.
        parent = levels[-2] if len(levels) > 1 and not has_closure else None
        if levels and levels[-1].is_part_of_step(optimizer, parent):
            levels = levels[:-1]
        self._note_update(optimizer, levels)

    def before_backward(self, outputs: Any, *, is_in_script: bool) -> None:
        """Finds and counts the steps of a loop without an optimizer of torch, or warns that they are not protected."""
        if self._cursor:
            self._backward_hook.is_enabled = self._cursor.by_hand is not None
        elif self._unprotected_loop or self._has_other_adapter() or not self._strays.watches_backward:
            self._backward_hook.is_enabled = False
        if not self._backward_hook.is_enabled or gpu.is_capturing():
            return
        if self._cursor and (by_hand := self._cursor.by_hand):
            sites = [level.site.name for level in self.levels]
            if is_in_script and by_hand.site in sites:
                self._note_update(by_hand, self.levels[: sites.index(by_hand.site) + 1])
                if self._lifecycle:
                    self._lifecycle.update_begins()
            return
        if found := self._strays.find_by_hand(outputs, self.levels, is_in_script=is_in_script):
            self._note_update(*found)

    def _note_update(self, optimizer: Any, levels: list[Level]) -> None:
        self._calm = None
        if self._cursor is None:
            self._begin_training(optimizer, levels)
        if (cursor := self._cursor) is None:
            return
        self._has_updated, self._has_voted = True, False
        if cursor.state.variables and cursor.start.has_missed(optimizer, cursor.state):
            cursor.state.variables.missed_optimizers.add(optimizer)
        if optimizer is not cursor.by_hand and not cursor.start.has_weights_of(optimizer):
            return
        own = levels[levels.index(cursor.outermost) :]
        if not own[-1].trains:
            cursor.state.first_weights.first_update(level.site.name for level in own)
            for level, inner in itertools.zip_longest(own, own[1:]):
                self._discovery.note_inner_loop(level.site.name, len(level.ended))
                if level is not cursor.outermost and not level.trains:
                    level.number, level.start = level.number_in_parent, None
                level.items.count(max(level.counted, level.items.taken))
                level.trains, level.has_inner = True, level.has_inner or inner is not None
            self._discovery.note_training(level.site.name for level in own)
            self._packages.update(self.levels)
        if self._discovery.cold and (not self._lifecycle or self._lifecycle.run.has_snapshot or own[-1].has_inner):
            own[-1].to_warm |= self._cold_sites_around()

    def _begin_training(self, optimizer: Any, levels: list[Level]) -> None:
        owner = next((level for level in levels if level.start and level.start.has_weights_of(optimizer)), None)
        if owner is None:
            self._discovery.note_training(self._cold_sites_around())
            self._strays.note_outside_loops()
            return
        try:
            if len(self._run.trainings) >= MAX_TRAINING_LOOPS:
                raise Unsupported(
                    f"the script has reached the limit of {MAX_TRAINING_LOOPS} training loops, each of which a restart "
                    "has to pass through"
                )
            cursor = Cursor(self._run, self.levels, owner, optimizer, self.iterators, self._discovery.training_sites)
            self._cursor, self._meeting = cursor, Meeting(f"{owner.site.name}/{owner.number}")
            self._run.begin_training(is_custom_loop=True)
        except Exception as error:
            self._unprotected_loop = owner
            found_trainings.leave_alone(reason_of(error), is_trainer=False)

    def _cold_sites_around(self) -> set[str]:
        """Returns the names of the cold loop sites that the script is currently inside."""
        stack = traceback.walk_stack(sys._getframe())
        return self._discovery.cold_sites_around((frame.f_code.co_filename, line) for frame, line in stack)

    # --- the lifecycle -------------------------------------------------------------------------------------

    def _open_after_first_step(self, cursor: Cursor) -> Lifecycle | None:
        """Starts protecting a loop without a saved state. Returns None if it has to run unprotected."""
        # A script may train a probe on rank 0 alone, in which case Seamark must not run collectives.
        if self._meeting and not self._meeting.attend():
            self._strays.deferred_warning = f"not all ranks train in the loop at {cursor.outermost.site}"
            self._give_up("")
            return None
        if (earlier := self._run.saved_loops) and earlier[-1] not in self._reached:
            _refuse(
                does_not_fit_script(
                    self._run,
                    f"it was saved by the loop '{earlier[-1][0]}', and the script trains at {cursor.outermost.site} "
                    "without having reached that loop",
                )
            )
        lifecycle = self._new_lifecycle()
        # A ValueError names an invalid setting.
        with lifecycle.collectives(ValueError):
            self._open(cursor, lifecycle)
            cursor.name()
        return self._lifecycle

    def _new_lifecycle(self) -> Lifecycle:
        run = TrainingRun(current_call(), FOR_AUTO_RESUME(SAVE_EVERY.read()))
        self._lifecycle = Lifecycle(run, on_give_up=self._give_up, may_be_uneven=True)
        return self._lifecycle

    def _open(self, cursor: Cursor, lifecycle: Lifecycle) -> None:
        if earlier := self._last_run:
            self._last_run = None
            earlier.postpone_newest_snapshot()
        cursor.open(lifecycle, MAX_OVERHEAD.read())
        found_trainings.note_found(is_trainer=False)
        if lifecycle.pending:
            self._note_plan(cursor.outermost)
        else:
            lifecycle.step_begins()

    def _is_saved_training(self, level: Level) -> bool:
        return self._cursor is None and bool(level.start) and level.key in self._run.saved_loops

    def _seek(self, level: Level) -> list[Any]:
        """Fast-forwards a saved loop, and returns a list with the item to resume at. It is empty for other loops."""
        if self._is_saved_training(level):
            self._reached.add(level.key)
            try:
                sites = self._discovery.training_sites
                self._cursor = Cursor(self._run, self.levels, level, None, self.iterators, sites)
            except Unsupported as reason:
                raise RunRefused(f"the run in {self._run.directory} can't resume, because {reason}") from None
            self._run.begin_training(is_custom_loop=True)
            level.trains, self._has_updated = True, False
            lifecycle = self._new_lifecycle()
            self._open(self._cursor, lifecycle)
            if not lifecycle.pending and all(each.job != self._run.record.job for each in self._run.saved):
                # An earlier job has found this loop, but has left no state.
                self._cursor.name()
        if not level.saved or not self._cursor:
            return []
        item = self._cursor.seek(level)
        # Code that runs again before the saved position may have made updates, which belong to no step.
        self._has_updated &= level.saved is not None
        return item

    def _miss_position(self, level: Level) -> NoReturn:
        """Falls back, or else refuses the state, because a loop's saved iteration has ended too soon."""
        if self._lifecycle:
            self._lifecycle.run.descent.miss_position(missed_inner_loop(level))
        _refuse(does_not_fit_script(self._run, missed_inner_loop(level)))

    def _note_early_exit(self, level: Level, frame: FrameType | None) -> None:
        """Falls back if the script has decided to leave its training loop before the saved position."""
        is_stopped = script_handlers.stop_request() or has_sigterm()
        if self._lifecycle and frame and headers.is_at_break_or_return(frame) and not is_stopped:
            self._lifecycle.run.descent.miss_position(f"the script has left the loop at {level.site}")

    def _give_up(self, reason: str) -> None:
        assert self._cursor is not None
        self._unprotected_loop = self._cursor.outermost
        for level in self.levels:
            level.trains = False
        self._close()
        if reason:
            found_trainings.leave_alone(reason, is_trainer=False)

    def _close(self) -> None:
        """Ends the running training loop, however it exits. This waits only briefly for other ranks."""
        cursor, lifecycle, meeting = self._cursor, self._lifecycle, self._meeting
        assert cursor is not None
        self._cursor = self._lifecycle = self._meeting = self._calm = None
        with contained():
            if meeting and not lifecycle:
                meeting.cancel()
            self._run.end_training()
            if lifecycle:
                lifecycle.close()
                lifecycle.run.release_state()
            cursor.close()


def _refuse(error: RestartAbort) -> NoReturn:
    with explained():
        raise error
