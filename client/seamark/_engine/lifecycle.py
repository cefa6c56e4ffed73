"""`Lifecycle`, which protects and resumes one training run. Adapters only report to it what the script does::

    lifecycle = Lifecycle(TrainingRun(call, schedule))
    lifecycle.open(record, "the loop")
    lifecycle.find_state(state, max_overhead="auto")
    lifecycle.loop_entered()
    if lifecycle.pending:
        ...                                    # fast-forward to the position in lifecycle.pending.saved
        lifecycle.position_reached()
    for batch in batches:
        lifecycle.step_begins()
        ...
        lifecycle.step_ended()
    lifecycle.close()

All ranks must report the same events in the same order.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from time import monotonic, perf_counter
from typing import Any

from seamark._base.aborts import RunRefused
from seamark._base.environment import RESUME_FROM
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import Overhead
from seamark._engine.drill import prepare_drill
from seamark._engine.duties import Duties, Duty
from seamark._engine.fall_back.descent import ScriptSide
from seamark._engine.pacing import LONG_STEP, Failures
from seamark._engine.pending_state import PendingState
from seamark._engine.phases import STEPPING, Effect, LoopEvent, LoopPhase, transition
from seamark._engine.resume_check.check import ResumeChecker
from seamark._engine.training_run import TrainingRun, UnevenLoop, explained
from seamark._state.loaders.batches import Batches
from seamark._state.loaders.resizing import RESIZING
from seamark._state.schema import Metadata, metadata
from seamark._state.step_size import StepSize
from seamark._state.tracked_state import TrackedState
from seamark._state.withheld import with_secrets
from seamark._worker.activity.steps import STEPS, timed
from seamark._worker.activity.updates import UPDATES
from seamark._worker.errors.hook_errors import Unsupported, contained, has_failed
from seamark._worker.errors.training_errors import LatestTraining, begin_training, judge_end_with

UNEVEN = "a loop has ended on some ranks while the others are still training"


class LoopRecord(ScriptSide):
    """What later attempts know about a loop besides its state. This base class, which ``track`` uses, records nothing.

    Attributes:
        directory: where the state is saved; empty if it is kept in memory only.
        parent: the directory and step of the checkpoint from which the loop starts if it has no state of its own; an
            empty string and 0 if there is none. It is None if the record does not support ``--resume-from``.
        step_of_files: the last step for which all hosts have the script's files; None if they have those of any.
        sees_edits: whether `edits_since` can find any.
    """

    parent: tuple[str, int] | None = None
    step_of_files: int | None = None
    sees_edits = False

    def __init__(self, directory: str) -> None:
        self.directory = directory

    @property
    def is_last_saved(self) -> bool:
        """Whether no earlier attempt reached a later training loop than this one."""
        return True

    @property
    def how_to_change(self) -> str:
        """The sentence that says how to continue this loop's state with other settings."""
        return "For a new run, name another directory"

    @property
    def as_parent(self) -> str:
        """The value of ``--resume-from`` that starts a new run from this one; empty if that is not supported."""
        return ""

    @property
    def how_to_restart(self) -> str:
        """The clause that says how to discard the state that an earlier job has left, if any is needed."""
        return ""

    def open(self, *, has_begun: bool) -> None:
        """Reads the record. The job has locked the directory, and no state has been read or saved yet."""

    def accept(self, run: TrainingRun, state: TrackedState, built: Mapping[str, str], *, has_state: bool) -> None:
        """Raises RestartAbort if the saved state belongs to a run whose objects were ``built`` differently."""

    def refuse(self) -> None:
        """Notes that the job ends, because the saved state does not belong to this script."""

    def before_restore(self, saved: Metadata, reached: int) -> None:
        """Notes, on all ranks, that ``saved`` will be restored after a failure with ``reached`` steps done."""

    def after_restore(self, state: TrackedState, saved: Metadata, step: int) -> None:
        """Notes, on all ranks, that ``state`` has the saved values of ``step``."""

    def begin_rerun(self, saved: Metadata) -> None:
        """Notes that code before the position of ``saved`` is about to run again."""

    def resume(self, saved: Metadata | None, step: int) -> None:
        """Notes that the loop continues from ``saved``, or starts without a saved state if that is None."""

    def mark_unprotected(self) -> None:
        """Notes that the loop continues without further snapshots."""


class Lifecycle:
    """The phase of one training run, and the order in which it is resumed and stepped.

    Args:
        run: the engine that finds, snapshots and saves the state.
        on_give_up: makes the protection optional. If the loop is unsupported, this is called with the reason, or with
            an empty string after an internal error, and training continues. If it is None, such errors are raised.
        may_be_uneven: whether a loop that ends on only some ranks is unsupported, rather than an error in the script.

    Attributes:
        pending: the saved state, until it is loaded.
        wake_at: the next step before which the duties run.
    """

    def __init__(
        self, run: TrainingRun, on_give_up: Callable[[str], None] | None = None, *, may_be_uneven: bool = False
    ) -> None:
        self.run, self._on_give_up, self._may_be_uneven = run, on_give_up, may_be_uneven
        run.prefers_plain = on_give_up is None
        self.phase, self.wake_at = LoopPhase.SETUP, 0
        self.pending: PendingState | None = None
        self._watching = contextlib.ExitStack()
        self._loaders: Sequence[Batches[Any]] = ()
        self._step_began = perf_counter()
        self._is_idle = False
        """Whether the latest step began without duties, and the state has not been told of its end."""
        self._note_gradient: Callable[[], None] = _do_nothing
        """The guard's only work in an idle step, which saves the calls that look the guard up."""
        STEPS.sleepers.add(self)
        UPDATES.install(in_compiled_code=True)

    @property
    def is_stepping(self) -> bool:
        """Whether steps are counted."""
        return self.phase in STEPPING

    # --- a resume ------------------------------------------------------------------------------------------

    def open(self, record: LoopRecord, entry: str) -> None:
        """Locks the run's directory and reads its record. ``entry`` names the loop in messages."""
        self._record, run = record, self.run
        # The record may refer to a trainer, and the run outlives the loop.
        run.script = weakref.proxy(record)
        with explained():
            run.open(record.directory, entry)
            run.may_go_back, run.parent = record.is_last_saved, record.parent
            if RESUME_FROM in os.environ and record.parent is None:
                raise RunRefused(
                    f"--resume-from needs a loop or a trainer that --auto-resume protects, and {entry} keeps its own "
                    "state: copy its directory, and give the script the copy"
                )
            record.open(has_begun=run.training.first_step is not None)
            run.step_of_files = record.step_of_files

    def find_state(
        self,
        state: TrackedState,
        *,
        max_overhead: Overhead,
        bad_steps: str | None = None,
        loaded_step: int = 0,
        built: Mapping[str, str] | None = None,
        check: Callable[[Metadata, int], None] = lambda saved, step: None,
        duties: Sequence[Duty] = (),
    ) -> None:
        """Looks for a saved state that fits ``state``, and keeps it as `pending`.

        Args:
            state: the script's objects.
            max_overhead, bad_steps, loaded_step: as in ``TrainingRun.restore``.
            built: describes how the objects were built, to tell this run from another one.
            check: gets the saved metadata and step, and raises RestartAbort if the adapter can't resume from them.
            duties: the adapter's own duties.
        """
        run, record, self._state = self.run, self._record, state
        RESIZING.sizes = None
        with explained(), self._refusing():
            found = run.restore(state, max_overhead=max_overhead, bad_steps=bad_steps, loaded_step=loaded_step)
            self._note_gradient = run.guard.note_gradient
            state.first_weights.has_room_for = lambda size: run.snapshots.memory.has_room_for(size)
            record.accept(run, state, built or {}, has_state=found is not None)
            saved = metadata(found.state if found and isinstance(found.state, dict) else {})
            self._latest = self._begin_error_reports(saved, is_restored=found is not None)
            resume_check = ResumeChecker(
                run, state, saved if found else None, is_last_saved=record.is_last_saved, sees_edits=record.sees_edits
            )
            if drill := prepare_drill(run, state, saved):
                duties = [*duties, drill.before_step]
            self._duties = Duties(run, state, resume_check, duties, is_optional=self._on_give_up is not None)
            if size := saved.get("step_size"):
                state.step_meter.latest = StepSize(*size)
            if found and isinstance(found.state, dict):
                # This may note a loss, and the check begins without any.
                found = found._replace(state=with_secrets(found.state))
                saved = metadata(found.state)
            if found:
                check(saved, found.step)
                record.before_restore(saved, max(found.step, run.snapshots.failed_step))
                self.pending = PendingState(
                    found, state, run, record.how_to_change, record.how_to_restart, record.options_to_change
                )
                self._report(LoopEvent.STATE_FOUND)

    @contextlib.contextmanager
    def _refusing(self) -> Iterator[None]:
        try:
            yield
        except RestartAbort:
            self._record.refuse()
            raise

    def _begin_error_reports(self, saved: Metadata, *, is_restored: bool) -> LatestTraining:
        run, (has_ended, _) = self.run, saved.get("loop", (False, {}))
        latest = LatestTraining(
            run.call,
            first_step=run.step,
            is_restored=is_restored,
            reached=run.snapshots.failed_step,
            is_earlier_end_known=not run.continues_earlier_run or Failures(*saved.get("failures", ())).is_stopped,
            is_auto_resumed=self._on_give_up is not None,
            ended_at=run.step if has_ended else -1,
            as_parent=self._record.as_parent,
        )
        begin_training(latest)
        return latest

    def names_restored(self, names: Sequence[str]) -> None:
        """Reports variables or attributes that have got their saved values, and so may explain a later exception."""
        self._latest.restored_names += tuple(names)

    def loop_entered(self) -> None:
        """Reports that the outermost loop begins."""
        self._report(LoopEvent.LOOP_ENTERED)

    def inner_loop_entered(self) -> None:
        """Reports that a loop begins inside the outermost one."""
        self._duties.has_new_loop, self.wake_at = True, 0

    def expect_epochs(self) -> None:
        """Reports that the adapter will report `epoch_begins`, so that the run gets anchors."""
        run, anchors = self.run, self.run.snapshots.anchors
        anchors.expect_epochs()
        self._state.begins_epoch = lambda: anchors.begins_epoch(run.step)

    def epoch_begins(self) -> None:
        """Reports, between two steps, that the next one is the first of an epoch."""
        if self.is_stepping and not self.run.is_in_step:
            self.run.snapshots.anchors.note_epoch(self.run.step)

    def code_reruns(self) -> None:
        """Reports that code before the saved position is about to run again."""
        self._report(LoopEvent.CODE_RERUNS)

    def position_reached(self, loaders: Sequence[Batches[Any]] = ()) -> None:
        """Reports that the script is at the saved position, which loads the pending state, if there is one.

        ``loaders`` are the loaders of ``Tracked.data``.
        """
        self._loaders = loaders
        self._report(LoopEvent.POSITION_REACHED)

    def _load_state(self) -> None:
        assert self.pending is not None
        pending, self.pending = self.pending, None
        self._state.first_weights.stop()
        self._record.resume(pending.saved, self.run.step)
        with explained():
            pending.load(self._loaders)
            self._record.after_restore(self._state, pending.saved, self.run.step)
        self.names_restored(self._state.variables.restored_names if self._state.variables else ())
        self.run.call.stamp("state_ready")

    # --- a step --------------------------------------------------------------------------------------------

    def step_begins(self) -> None:
        """Reports that a step begins, unless one is in progress. After SIGTERM, this saves the state and exits."""
        run = self.run
        if run.is_in_step:
            return
        before, self._step_began = self._step_began, perf_counter()
        # A long step probably had an evaluation, and the pacing wants to know where those are.
        if run.step >= self.wake_at or self._step_began - before >= LONG_STEP:
            self._run_duties(self._step_began - before)
        else:
            self._is_idle = run.is_in_step = True
            STEPS.is_observed, run.updates_before = False, UPDATES.count
            self._note_gradient()

    def step_ended(self) -> None:
        """Reports that the step in progress is complete, if there is one."""
        run = self.run
        if not run.is_in_step:
            return
        if not self._is_idle:
            self._end_step_with_duties()
            return
        run.is_in_step = False
        run.step = step = run.step + 1
        STEPS.ended += 1
        finished = run.training.finished
        finished[0] = step
        finished[1] = monotonic()
        run.call.finished(step)

    @timed
    def _end_step_with_duties(self) -> None:
        run = self.run
        self._duties.check.after_step()
        run.count_step(self._state)
        run.training.note_finished(run.step)
        run.call.finished(run.step)

    def step_left(self) -> None:
        """Reports that the script may have left a step with ``break``. It counts, but is not reported as finished."""
        self._catch_up()
        self.run.count_step(self._state)

    def update_begins(self) -> None:
        """Reports an update that torch's optimizer hook may not see."""
        if self.is_stepping:
            self._duties.check.before_update()

    @timed
    def _run_duties(self, seconds: float) -> None:
        if has_failed():
            self._report(LoopEvent.HOOK_FAILED)
        if not self.is_stepping:
            return
        with self.collectives():
            # If a duty raises an error that the script catches, the duties are still due.
            self.wake_at = -1
            following = self._duties.run(self.run.step, seconds)
            # Unless a signal or an internal error has woken them again meanwhile.
            self.wake_at = following if self.wake_at < 0 else 0

    def _catch_up(self) -> None:
        """Tells the state about the end of the last step, which an idle step leaves until the state is needed."""
        if self._is_idle and not self.run.is_in_step:
            self.run.note_step_end(self._state)
        self._is_idle = False

    # --- checkpoints and the end ---------------------------------------------------------------------------

    def checkpoint_begins(self) -> None:
        """Reports that a framework is about to write its own checkpoint, which must not have a bad step."""
        if self.is_stepping:
            with self.collectives():
                self.run.check(self._state)
                self.run.snapshots.follow_checkpoint(self.run.step + self.run.is_in_step)

    def loop_exhausted(self, *, ends_epoch: bool = False) -> None:
        """Reports that a loop has no further step on this rank. This tells the other ranks, without waiting."""
        if self.is_stepping:
            if ends_epoch:
                self.run.snapshots.anchors.announce_epoch(self.run.step)
            with self.collectives():
                self.run.vote_on_end()

    def confirm_end(self) -> None:
        """Waits until all ranks have reported `loop_exhausted`, and checks the final state.

        Call it before the outermost loop ends, because the script may destroy the process group next.
        """
        if self.is_stepping:
            with self.collectives():
                self.run.wait_for_vote()
                self.run.check(self._state)
            self._latest.ended_at = self.run.step

    def loop_left(self) -> None:
        """Reports that the script has left the outermost loop, in whatever way. Another loop may follow."""
        self._report(LoopEvent.LOOP_LEFT)

    def give_up(self, reason: str) -> None:
        """Lets training continue without Seamark. ``reason`` is shown to the user, unless it is empty.

        Raises:
            RestartAbort: a saved state has not been loaded yet, so training would start again and overwrite it.
        """
        assert self._on_give_up is not None
        # Later steps are not counted.
        judge_end_with(None)
        self._report(LoopEvent.GAVE_UP)
        if self.phase is LoopPhase.REFUSED:
            with explained():
                raise RunRefused(f"the run in {self._record.directory} can't resume, because {reason}")
        if self.phase is LoopPhase.UNPROTECTED:
            self._on_give_up(reason)

    def close(self, *, is_exiting: bool = False) -> None:
        """Stops tracking and releases the script's objects. It does not wait for other ranks."""
        if is_exiting:
            self._report(LoopEvent.EXIT_RAISED)
        self._report(LoopEvent.CLOSED)

    @contextlib.contextmanager
    def collectives(self, *passing: type[Exception]) -> Iterator[None]:
        """Guards Seamark's code that runs collectives. If the protection is optional, an error in it gives up.

        RuntimeError, which torch raises for a dead peer, and the ``passing`` types always propagate. So does any error
        before the saved state is loaded.
        """
        if self.run.probe:
            # The script has left the step after SIGTERM without a backward pass, and other ranks may have exited.
            self._duties.check.after_step()
        self._catch_up()
        # The block may change what the duties have planned.
        self.wake_at = 0
        if self._on_give_up is None:
            with explained():
                yield
            return
        if self.phase is LoopPhase.SEEKING:
            passing = (Exception,)
        try:
            with contained(Unsupported, RuntimeError, *passing) as errors, explained():
                try:
                    yield
                except UnevenLoop:
                    if self._may_be_uneven:
                        raise Unsupported(UNEVEN) from None
                    raise
            if errors:
                self.give_up("")
        except Unsupported as reason:
            self.give_up(str(reason))

    # --- the transitions -----------------------------------------------------------------------------------

    def _report(self, event: LoopEvent) -> None:
        self.phase, effects = transition(self.phase, event)
        self.wake_at = 0
        for effect in effects:
            self._execute(effect)

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Effect.WATCH:
                self._watching.enter_context(self.run.running(self._state))
            case Effect.UNWATCH:
                self._watching.close()
            case Effect.RESTORE_SIGTERM:
                self.run.leave()
            case Effect.BEGIN_RERUN:
                assert self.pending is not None
                self._record.begin_rerun(self.pending.saved)
            case Effect.LOAD_STATE:
                self._load_state()
            case Effect.END_CHECK:
                self._duties.check.end()
                self._state.step_meter.end()
            case Effect.MARK_UNPROTECTED:
                self._record.mark_unprotected()
            case Effect.RELEASE_STATE:
                self.pending, self.run.is_in_step, self._is_idle = None, False, False
                self._note_gradient = _do_nothing
                if "_state" in vars(self):
                    self._state.first_weights.forget()
                for name in ("_state", "_duties"):
                    vars(self).pop(name, None)


def _do_nothing() -> None:
    pass
