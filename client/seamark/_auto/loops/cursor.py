"""Saves a position in a script's nested loops, and fast-forwards a restarted process to it.

A snapshot can be taken at the start of the first iteration after ``optimizer.step()``, in whichever loop that is. A
restarted process runs the script up to the outermost loop, skips the completed iterations, and restores the small
values saved at the start of the interrupted iteration, and the weights if the following code has used them. The code up
to the next inner loop then runs again and recreates the files, progress bars and loaders that snapshots do not contain.
The full state is loaded at the innermost loop, so nothing is counted twice.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from seamark._auto.adapters.attaching import Unsupported, refuse
from seamark._auto.adapters.trainings import RecordedTraining, name_protected, packed_files
from seamark._auto.loops import time_stamps
from seamark._auto.loops.iterators import ScriptIterators
from seamark._auto.loops.level import Level, Saved
from seamark._auto.loops.rewriting import Site
from seamark._auto.loops.tops import check_top
from seamark._auto.loops.unseen_updates import HandUpdates
from seamark._auto.run.script_run import ScriptRun
from seamark._base.aborts import RunRefused
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import Overhead
from seamark._engine.lifecycle import Lifecycle
from seamark._state.census.iterators import Taker
from seamark._state.encoding import from_bytes, to_bytes
from seamark._state.first_weights import Stretch
from seamark._state.loaders.process_loaders import watch_omitted_workers
from seamark._state.schema import Metadata, PackedState, entries
from seamark._state.tracked_state import does_not_fit
from seamark._state.unchanged import UnchangedTensors
from seamark._state.variables.variables import Omitted
from seamark._state.withheld import without_secrets
from seamark._torch.group import own_rank
from seamark._worker.activity.steps import timed
from seamark._worker.calls.running_calls import why_no_rank
from seamark._worker.errors.hook_errors import contained


class Cursor:
    """The state of one outermost custom training loop, and the script's position in it.

    Args:
        script: the run that the loop belongs to.
        levels: the running loops. The caller keeps this sequence up to date.
        outermost: the entry of ``levels`` that is the outermost training loop.
        optimizer: the optimizer that is about to make its first update, or None when resuming.
        sites: returns the loops that have trained.

    Attributes:
        by_hand: stands for the optimizer of a loop that has none.

    Raises:
        Unsupported: the loop can't be snapshotted.
    """

    def __init__(
        self,
        script: ScriptRun,
        levels: Sequence[Level],
        outermost: Level,
        optimizer: Any,
        iterators: ScriptIterators,
        sites: Callable[[], list[Site]],
    ) -> None:
        assert outermost.start is not None
        self.script = script
        self.outermost, self.start, self._levels = outermost, outermost.start, levels
        refuse(why_no_rank())
        self.state = self.start.state(optimizer, self._position, iterators)
        self.by_hand = optimizer if isinstance(optimizer, HandUpdates) else None
        if self.by_hand and self.state.state.is_sharded:
            raise Unsupported("it updates a sharded model without a torch.optim.Optimizer")
        self.state.epoch = lambda: levels[-1].items if levels and not levels[-1].has_inner else None
        self.state.census.loops = functools.partial(_headers_of, levels)
        self._is_of_earlier_run = False
        self._iterators = iterators
        self._sites = sites
        self._unrepeatable: set[Site] = set()
        """The loops whose code before an inner loop reads state that a resume can't give back."""
        time_stamps.record(script, self.start.baseline, outermost.key)

    def open(self, lifecycle: Lifecycle, max_overhead: Overhead) -> None:
        """Opens ``lifecycle`` for this loop, and prepares the outermost level to seek if there is a saved state."""
        self._lifecycle = lifecycle
        around = self._levels[: self._levels.index(self.outermost)]
        built = {f"the iteration of '{each.site.name}'": str(max(each.counted, each.items.taken)) for each in around}
        lifecycle.open(record := RecordedTraining(self.script, self.outermost.key, since=self.start.at), "the loop")

        def check(saved: Metadata, step: int) -> None:
            if not saved.get("levels"):
                raise does_not_fit(record.directory, "it was not saved by a custom loop under --auto-resume")

        built = self.start.built | built
        lifecycle.find_state(self.state, max_overhead=max_overhead, built=built, check=check)
        self._is_of_earlier_run = lifecycle.pending is not None and lifecycle.run.continues_earlier_run
        lifecycle.expect_epochs()
        lifecycle.loop_entered()
        if pending := lifecycle.pending:
            if site := pending.saved.get("loop_without_optimizer"):
                self.by_hand = HandUpdates(site)
            if not pending.saved["levels"][0]["top"]:
                pending.go_back_to_start()
            self.outermost.plan(list(pending.saved["levels"]))

    def close(self) -> None:
        """Releases the script's objects at once, although the state refers back to this cursor."""
        self.state.first_weights.stop()
        del self.state, self.start, self.outermost

    def name(self) -> None:
        """Tells the user which loop is protected, and where its state is saved."""
        if own_rank() == 0:
            *outer, inner = self._training_levels()
            around = f", inside the loop at {outer[0].site}" if outer else ""
            name_protected(f"the loop at {inner.site}{around}", self.script.directory)

    # --- saving a position ---------------------------------------------------------------------------------

    def _training_levels(self) -> Iterator[Level]:
        return (level for level in self._levels if level.trains)

    def _position(self) -> PackedState:
        self._check_tops(self._levels[:-1])
        by_hand = entries(loop_without_optimizer=self.by_hand.site) if self.by_hand else {}
        return (
            entries(levels=[level.packed() for level in self._training_levels()]) | by_hand | packed_files(self.script)
        )

    def packed_after_loop(self) -> PackedState:
        """Returns the state after the outermost loop. If that has used all its items, a longer loop can continue it."""
        if not self.outermost.is_exhausted:
            loss = self.state.recorded_loss
            return without_secrets(self.state.packed()) | (entries(recorded_loss=loss) if loss else {})
        self.state.first_weights.forget()
        self.state.before_snapshot()
        # An export needs the frozen weights too.
        self.state.unchanged = UnchangedTensors(self.state.state)
        level = self.outermost.packed() | {"ended": [], "is_over": True}
        return self.state.for_snapshot() | without_secrets(entries(levels=[level]))

    def has_epochs(self, level: Level) -> bool:
        """Whether the iterations of a loop around another are epochs, and not batches that get several updates."""
        return level is self.outermost or level.source.first_number is not None

    def can_anchor(self, level: Level) -> bool:
        """Whether an iteration of a loop is an epoch from whose start a resume gives the outer loops their state."""
        around = self._levels[: self._levels.index(level)]
        if not self.has_epochs(level):
            return False
        self._check_tops(around)
        return not any(each.site in self._unrepeatable for each in around)

    def keep_top(self, level: Level) -> None:
        """Keeps the small values with which an iteration of a loop around another begins."""
        with self._iterators.at_top():
            level.top = self.moment()
        self._note_omitted(level)

    def note_ended_loop(self, level: Level) -> None:
        """Adds the variables that an inner loop has made too large for the code which follows it in ``level``."""
        if variables := self.state.variables:
            large, iterators = level.omitted or Omitted((), {})
            level.omitted = Omitted(tuple({*large, *variables.omitted.large}), iterators)

    def _note_omitted(self, level: Level) -> None:
        level.omitted = self.state.variables.omitted if self.state.variables else None
        level.omitted_workers = watch_omitted_workers()
        level.checked_after = None

    def _check_tops(self, levels: Sequence[Level]) -> None:
        """Checks the code that a resume in the running inner loop would run again in these loops."""
        variables = self.state.variables
        for level in levels:
            is_known = level.site in self._unrepeatable or level.checked_after == len(level.ended)
            if is_known or not (variables and level.omitted):
                continue
            level.checked_after = len(level.ended)
            around = {each.site for each in self._levels[: self._levels.index(level) + 1]}
            with contained():
                omitted = variables.named(level.omitted) | level.omitted_workers()
                if not check_top(level.site, set(self._sites()) - around, omitted, variables.baseline.node_of):
                    self._unrepeatable.add(level.site)

    def stretch_in(self, level: Level, ended: int = 0) -> Stretch:
        """Identifies the code of a loop's iteration that follows ``ended`` of its inner training loops."""
        return self._levels.index(level) - self._levels.index(self.outermost), ended

    def watch_weights(self, level: Level, *, is_expected: bool = True) -> None:
        """Keeps the weights that the following code of a loop's iteration uses, until its next inner loop."""
        stretch = self.stretch_in(level, len(level.ended))
        with contained():
            # No later epoch would take the snapshots that this one puts off.
            self.state.first_weights.watch(stretch, may_skip=not self.state.is_in_last_epoch, is_expected=is_expected)

    def forget_weights(self, level: Level, *, only_inner: bool = False) -> None:
        """Frees the weights that were kept for a loop's iteration, or only for the loops inside of it."""
        depth, _ = self.stretch_in(level)
        self.state.first_weights.forget((depth + only_inner, 0))

    @timed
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

    # --- seeking a position --------------------------------------------------------------------------------

    def seek(self, level: Level) -> list[Any]:
        """Fast-forwards a loop to its saved iteration, and returns a list with that iteration's item."""
        saved, pending = level.saved, self._lifecycle.pending
        assert saved is not None
        assert pending is not None
        if level.planned or saved.get("has_ended"):
            to_top = functools.partial(self.rewind, saved["top"], saved.get("variables"))
            item = level.go_to(saved, to_top)
            to_top()
            if saved["top"] or saved.get("has_ended"):
                pending.begin_rerun(None if saved.get("has_ended") else self.stretch_in(level))
            return item
        item = level.go_to(saved, pending.preview_variables)
        for passed in self._levels:
            passed.saved = None
        self._lifecycle.position_reached()
        if self._is_of_earlier_run:
            self.name()
        self._lifecycle.step_begins()
        if level.has_inner and self._lifecycle.is_stepping:
            self.small_variables()
            self._note_omitted(level)
            self.watch_weights(level)
        return [] if saved.get("is_over") else item

    def pass_ended_loop(self, saved: Saved) -> None:
        """Prepares for the code after an inner loop whose last iteration has run again."""
        self.rewind(None, saved.get("final variables"))
        parent, pending = self._levels[-1], self._lifecycle.pending
        assert pending is not None
        if "ended as" in saved and parent.saved and not parent.saved.get("has_ended"):
            pending.begin_rerun(self.stretch_in(parent, saved["ended as"]))

    def rewind(self, moment: bytes | None, variables: Any = None) -> None:
        """Restores the saved ``moment`` or ``variables`` for the code that runs again before the next inner loop."""
        pending = self._lifecycle.pending
        assert pending is not None
        if moment or variables:
            self._lifecycle.code_reruns()
        if moment:
            pending.go_back_to(from_bytes(moment))
        elif variables:
            pending.go_back_to_variables(variables)


def _headers_of(levels: Sequence[Level]) -> list[Taker]:
    """Returns the running loops, each with the iterable in its header."""
    return [(level, vars(level.source).get("value")) for level in levels]


def missed_inner_loop(level: Level) -> str:
    """Returns the clause for a loop whose saved iteration has ended without reaching the saved position."""
    inner = "".join(f" '{site}'" for site, _ in list(level.planned)[-1:])
    return (
        f"an iteration of the loop at {level.site} has ended without reaching the saved iteration of the inner "
        f"loop{inner}"
    )


def does_not_fit_script(script: ScriptRun, difference: str) -> RestartAbort:
    """Returns the error for a saved position that the script does not reach."""
    return RunRefused(
        f"the saved state in {script.directory} does not fit this script: {difference}. Continue with the script that "
        "has saved it, or remove that directory to start again"
    )
