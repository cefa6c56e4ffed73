"""Takes snapshots in a script's custom loops, and resumes those loops after a failure.

A snapshot can be taken at the start of the first iteration after ``optimizer.step()``, in whichever loop that is. A
restarted process runs the script up to the outermost loop, skips the completed iterations, and restores the small
values saved at the start of the interrupted iteration. The code up to the next inner loop then runs again and recreates
the files, progress bars and loaders that snapshots do not contain. The full state is loaded at the innermost loop, so
nothing is counted twice.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

from seamark._base import urls
from seamark._engine.save_schedule import FOR_AUTO_RESUME
from seamark._engine.training_run import TrainingRun, explained
from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.schema import PackedState, entries
from seamark._state.tracked_state import does_not_fit, unsavable
from seamark._torch.group import gather, own_rank
from seamark._worker.hook_errors import contained
from seamark._worker.notices import tell_user
from seamark._worker.running_calls import current_call, why_no_rank
from seamark._worker.state_settings import StateSettings
from seamark._worker.step_hooks import timed
from seamark.integrations._core.attaching import Unsupported, refuse
from seamark.integrations.own_loops.iterators import ScriptIterators
from seamark.integrations.own_loops.level import Level, Saved
from seamark.integrations.own_loops.meeting import Meeting
from seamark.integrations.own_loops.replay_check import ReplayCheck
from seamark.integrations.own_loops.unseen_updates import HandUpdates
from seamark.integrations.runs import time_stamps
from seamark.integrations.runs.record import DamagedRecord
from seamark.integrations.runs.run import RUN
from seamark.integrations.runs.trainings import RecordedTraining, packed_files
from seamark.tracking.pending_state import PendingState


class OwnTraining:
    """Snapshots and resumes one outermost custom training loop.

    From `open` on, all ranks must call its methods together.

    Args:
        levels: the running loops. The caller keeps this sequence up to date.
        outermost: the entry of ``levels`` that is the outermost training loop.
        optimizer: the optimizer that is about to make its first update, or None when resuming.

    Raises:
        Unsupported: the loop can't be snapshotted.
    """

    def __init__(self, levels: Sequence[Level], outermost: Level, optimizer: Any, iterators: ScriptIterators) -> None:
        assert outermost.start is not None
        self.outermost, self.start, self._levels = outermost, outermost.start, levels
        refuse(why_no_rank())
        self.state = self.start.state(optimizer, self._position, iterators)
        self.by_hand = optimizer if isinstance(optimizer, HandUpdates) else None
        if self.by_hand and self.state.state.is_sharded:
            raise Unsupported("it updates a sharded model without a torch.optim.Optimizer")
        self.state.epoch = lambda: levels[-1].items if levels and not levels[-1].has_inner else None
        self.run: TrainingRun | None = None
        self.pending: PendingState | None = None
        self._running = contextlib.ExitStack()
        self._replay_check: ReplayCheck | None = None
        self._has_new_loop = self._is_of_earlier_run = False
        self._meeting = Meeting(f"{outermost.site.name}/{outermost.number}") if optimizer is not None else None
        time_stamps.record(self.start.baseline, (outermost.site.name, outermost.number))
        RUN.is_in_custom_loop = True
        RUN.end_set_up()

    def levels(self) -> Iterator[Level]:
        """The nested loops that take part in training, outermost first."""
        return (level for level in self._levels if level.trains)

    def _position(self) -> PackedState:
        by_hand = entries(loop_without_optimizer=self.by_hand.site) if self.by_hand else {}
        return entries(levels=[level.packed() for level in self.levels()]) | by_hand | packed_files()

    def have_all_ranks_come(self) -> bool:
        """Waits for the other ranks, and returns whether all train in this loop.

        A script may train a probe on rank 0 alone, in which case Seamark must not run collectives.
        """
        return self._meeting is None or self._meeting.attend()

    def open(self, *, is_at_begin: bool) -> list[Saved]:
        """Looks for a saved state. Returns its loops, outermost first, or an empty list if there is none."""
        settings, key = StateSettings.read(), (self.outermost.site.name, self.outermost.number)
        self.run = run = TrainingRun(current_call(), FOR_AUTO_RESUME(settings.save_every))
        around = self._levels[: self._levels.index(self.outermost)]
        turns = {f"the iteration of '{each.site.name}'": str(max(each.counted, each.items.taken)) for each in around}
        with explained():
            self._recorded = recorded = RecordedTraining(key)
            run.open(directory := recorded.directory, "the loop")
            run.may_go_back = recorded.is_last_saved
            recorded.open(has_begun=is_at_begin)
            found = run.restore(self.state, max_overhead=settings.max_overhead)
            RUN.cancel_save = run.save_canceller
            if found and not is_at_begin:
                raise DamagedRecord(RUN.directory, f"it does not name the loop that has saved {directory}")
            self._is_of_earlier_run = found is not None and run.continues_earlier_run
            if found and RUN.outputs.own_checkpoints:
                # These are the checkpoint's settings, and no edit of the script that a note should name.
                self.state.state.settings.first = {}
            recorded.accept(self.start.built | turns, has_state=found is not None)
            self.pending = found and PendingState(found, self.state, run)
            if self.pending and not self.pending.saved.get("levels"):
                raise does_not_fit(directory, "it was not saved by a custom loop under --auto-resume")
        self._running.enter_context(run.running(self.state))
        self._replay_check = ReplayCheck(run.training.memory, compares=not run.repeats_bad_step)
        if own_rank() == 0 and self._is_of_earlier_run:
            tell_user(
                f"an earlier run has left that state: to start again, remove {RUN.directory} or use --from-scratch"
            )
        if not self.pending:
            run.begin_step(self.state)
            return []
        if site := self.pending.saved.get("loop_without_optimizer"):
            self.by_hand = HandUpdates(site)
        if not self.pending.saved["levels"][0]["top"]:
            self.pending.go_back_to_start()
        return list(self.pending.saved["levels"])

    def name(self) -> None:
        """Tells the user which loop is protected, and where its state is saved."""
        if own_rank() == 0:
            *outer, inner = self.levels()
            around = f", inside the loop at {outer[0].site}" if outer else ""
            where = urls.relative(RUN.directory)
            tell_user(f"auto-resume is attached to the loop at {inner.site}{around}, and saves to {where}")

    # --- the steps -----------------------------------------------------------------------------------------

    @property
    def has_snapshot(self) -> bool:
        """Whether the step in progress has begun with a snapshot or a restore."""
        return self.run is not None and self.run.step == self.run.snapshots.last_step

    def before_update(self, optimizer: Any, level: Level) -> None:
        """Runs the `ReplayCheck` if this step started with a snapshot or restore. Call it before each update."""
        if self._replay_check and self.run and self.has_snapshot and not self.pending and self.state.variables:
            self._replay_check.before_update(
                self.run.step, optimizer, (level.site, level.items.last_digest), self.state.variables.counters()
            )

    def snapshot(self) -> None:
        """Counts the step that has ended, and takes a snapshot if one is due. After SIGTERM it saves and exits."""
        assert self.run is not None
        if self.run.is_in_step:
            self.run.after_step(self.state)
        if self._has_new_loop:
            # The code before it may have put the model into DistributedDataParallel.
            self._has_new_loop = False
            with contained():
                self.state.begin_loop()
        if self.run.step == self.run.first_step + 1:
            # Only now has the optimizer a state.
            own = ""
            with contained():
                own = unsavable(self.state.for_snapshot())
            for problem in filter(None, gather(own)):
                raise Unsupported(f"a part of its state can't be saved ({problem})")
        self.run.before_step(self.state)

    def vote_on_end(self) -> None:
        """Completes the current step, and tells the other ranks that this rank's loop has ended.

        Call it when a loop is exhausted and an update has followed the last snapshot.
        """
        assert self.run is not None
        if self.run.is_in_step:
            self.run.after_step(self.state)
        self.run.vote_on_end()

    def moment(self) -> bytes | None:
        """Serializes the small values of the current state, for ``Level.entry`` and ``Level.top``."""
        with contained():
            return to_bytes(self.state.moment())
        return None

    @timed
    def small_variables(self, *, looks: bool = True) -> dict[str, Any] | None:
        """Returns the current values of the script's small variables, for ``Level.variables``."""
        with contained():
            return self.state.variables.small(looks=looks) if self.state.variables else None
        return None

    @timed
    def before_inner_loop(self) -> bytes | None:
        """Returns the `moment` to save before the header of an inner loop that may train is evaluated."""
        self._has_new_loop = True
        return self.moment()

    def close(self) -> None:
        """Stops tracking and releases the state.

        Call it however the outermost loop exits. It waits only briefly for other ranks.
        """
        if self._meeting and not self.run:
            self._meeting.cancel()
        self._running.close()
        RUN.end_training()
        if self.run:
            self.run.leave()
            self.run.let_go_of_state()
        del self.state, self.start, self.outermost

    # --- the way back --------------------------------------------------------------------------------------

    def go_back_to(self, moment: bytes | None, variables: Any = None) -> None:
        """Restores the saved ``moment`` or ``variables`` for the code that runs again before the next inner loop."""
        assert self.pending is not None
        if moment or variables:
            RUN.outputs.begin_later_weights(self.pending.saved.get("taken_at", math.inf))
        if moment:
            self.pending.go_back_to(from_bytes(moment))
        elif variables:
            self.pending.go_back_to_variables(variables)

    def preview_variables(self) -> None:
        """Gives only the variables their saved values."""
        assert self.pending is not None
        self.pending.preview_variables()

    def load(self) -> None:
        """Loads the full saved state. Call it at the start of the innermost loop's saved iteration."""
        assert self.pending is not None
        assert self.run is not None
        pending, self.pending = self.pending, None
        self._recorded.resume(pending.saved, self.run.step)
        with explained():
            pending.load()
        current_call().stamp("state_ready")
        if self._is_of_earlier_run:
            self.name()
        self.run.before_step(self.state)
