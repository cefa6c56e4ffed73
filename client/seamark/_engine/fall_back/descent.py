"""`Descent`, which takes one attempt of a run down the ladder.

A fall deletes no state. The newest one stays the newest until the run has come past its step again, so a failure on the
way leaves the run with the choices that it had before.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import NamedTuple, NoReturn, Protocol

from msgspec.structs import replace

from seamark._base import urls
from seamark._base.aborts import OtherExperiment, StoppedAsDifferent
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._base.ladder import (
    FALLS_BACK,
    Facts,
    Obstacle,
    Rung,
    choose_rung,
    cost_of,
    why_no_replay,
    why_not_snapshot,
)
from seamark._base.shown_paths import shown_path
from seamark._engine.fall_back import ending
from seamark._engine.fall_back.early_end import EarlyEnd, Reach
from seamark._engine.fall_back.history import Doubted, Failed, FoundObstacle, LadderEntry, LadderHistory, Replayed, Told
from seamark._engine.pacing import NEVER, Failures
from seamark._engine.resume_check.doubts import Doubt
from seamark._engine.snapshots import Snapshots
from seamark._engine.trainings import OpenTraining
from seamark._protocol.messages import DIFFERS, FELL_BACK, NOT_CHECKED, ResumeVerdict
from seamark._state.known_losses import listen_to_obstacles
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loop_position import LoopPlace
from seamark._state.schema import Metadata, metadata
from seamark._state.step_size import StepMeter, StepSize
from seamark._storage.interface import Found, Template
from seamark._torch.group import barrier, gather, own_rank, world_size
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import report_expected_fall, report_verdict, some, tell_user
from seamark._worker.host.host_memory import Area

BEHIND, UNJUDGED = "the run is behind its newest state", "the verdict is not known yet"
"""The reasons for which a resume is provisional, in ``Snapshots.holds``."""
UNMEASURED = "an edit may have changed the samples of a step"
ANNOUNCED = "announced fall"
"""The area in the host's memory with the rung that the last attempt has fallen to, and has told the user of."""


class AttemptFiles(Protocol):
    """What the steps of a provisional resume have done to the script's files."""

    def take_back(self) -> None:
        """Takes it back."""

    def end(self) -> None:
        """Notes that the resume stands."""


class _NoFiles:
    def take_back(self) -> None:
        pass

    def end(self) -> None:
        pass


class ScriptSide:
    """What a fall needs from the script around a loop. This base class, which ``track`` uses, knows nothing of it."""

    @property
    def own_checkpoint(self) -> str:
        """A checkpoint of this loop that the script's setup code has looked for or loaded; empty if there is none."""
        return ""

    @property
    def has_loaded_later_files(self) -> bool:
        """Whether the code before the loop has loaded a file that the run has written after that code first ran."""
        return False

    @property
    def options_to_change(self) -> tuple[str, ...]:
        """The options of ``seamark run`` that start a new run from this one; empty if that is not supported."""
        return ()

    def edits_since(self, saved_at: float) -> list[str]:
        """Names the files and variables that the user has changed since an earlier job saved its state."""
        return []

    def lost_files(self, saved: Metadata, *, has_ended: bool) -> list[Obstacle]:
        """Returns the files that can't go on from the state ``saved``, although no verdict would show that."""
        return []

    @property
    def attempt_files(self) -> AttemptFiles:
        """The files that this attempt's repeated steps change."""
        return _NoFiles()

    def leave_to_script(self) -> None:
        """Has later attempts show the script its own checkpoints, and restore nothing."""

    def accept_files(self) -> None:
        """Notes that the run trains on with the files that this host has, so that they fit all further states."""


class _Knowledge(NamedTuple):
    """What a rank contributes to the choice of a rung."""

    entries: set[LadderEntry]
    announced: bytes
    own_checkpoint: str
    has_loaded_later_files: bool
    edits: list[str]
    lost_files: list[Obstacle]
    seconds: float
    begins_epoch: bool
    is_storage_away: bool


class Descent:
    """The place of one attempt on the ladder. Construct it, and call its methods, on all ranks.

    Args:
        newest: the run's newest state, if it has any.
        is_asked_for: whether the user has chosen that state, so that the run resumes from it in any case.
        loaded_step: as in ``ResumableRun.restore``.
        step_of_files: as in ``LoopRecord``.

    Attributes:
        rung: how this attempt continues, after `choose`.
        newest_step: the step of the newest state; 0 without one.
        follows_fall: whether the last attempt has ended in a fall, and not in a failure.
        is_noisy: whether two earlier resumes from one state have computed different values.
    """

    def __init__(
        self,
        training: OpenTraining,
        snapshots: Snapshots,
        script: ScriptSide,
        newest: Found | None,
        *,
        is_asked_for: bool,
        loaded_step: int,
        step_of_files: int | None = None,
    ) -> None:
        self._snapshots = snapshots
        self._script = script
        self._files = script.attempt_files
        self._job = training.job
        self._loaded_step = loaded_step
        saved = metadata(newest.state) if newest and isinstance(newest.state, dict) else Metadata()
        directory = training.directory and urls.absolute(training.directory)
        self._directory = directory
        self._history = LadderHistory(saved.get("trace") or training.job, training.memory, directory)
        self._announcement = training.memory.area(ANNOUNCED) if training.memory else None
        self.rung = Rung.SNAPSHOT
        self.newest_step = newest.step if newest else 0
        self._step = self.newest_step
        """The step from which this attempt continues."""
        self._origin, seconds = _progress_of(saved)
        told = self._exchange(seconds, saved, has_state=newest is not None)
        self._announced = max(each.announced for each in told)
        self.follows_fall = bool(self._announced)
        self._earlier_doubts = self._history.doubts
        self.is_noisy = self._history.is_noisy
        self._finished = 0
        """The steps that the last attempt has finished, as far as the hosts remember."""
        self._own_checkpoint = max(each.own_checkpoint for each in told)
        self._edits = list(dict.fromkeys(edit for each in told for edit in each.edits))
        self._seconds = told[0].seconds
        self._has_loaded_later_files = any(each.has_loaded_later_files for each in told)
        has_other_size = saved.get("generators", (0, world_size()))[1] != world_size()
        self._has_ended = _has_ended(saved)
        self._has_state = newest is not None
        self._lost_files = sorted({obstacle for each in told for obstacle in each.lost_files})
        is_done = self._has_ended and not self._lost_files
        self._is_on = self._has_state and not (is_asked_for or has_other_size or is_done)
        self._step_of_files = self.newest_step if step_of_files is None else min(step_of_files, self.newest_step)
        self._has_files = self._step_of_files == self.newest_step
        self._are_files_accepted = step_of_files is None
        self._is_on |= not self._has_files
        begins_epoch = self._has_files and all(each.begins_epoch for each in told)
        self._anchor_step = self.newest_step if begins_epoch else None
        self._is_storage_away = any(each.is_storage_away for each in told)
        self._is_anchor_assumed = False
        """Whether this attempt has not looked for the anchor. After a fall, the next one does."""
        self._began = time.monotonic()
        self._has_new_obstacles = False

    def _exchange(self, seconds: float, saved: Metadata, *, has_state: bool) -> list[_Knowledge]:
        history = self._history
        history.read_memory()
        is_storage_away = has_state and own_rank() == 0 and not history.read_directory()
        announced = self._announcement.read_header() if self._announcement else b""
        script = self._script
        own_checkpoint = script.own_checkpoint if has_state else ""
        edits = script.edits_since(saved.get("taken_at", 0.0)) if has_state and own_rank() == 0 else []
        begins_epoch = saved.get("begins_epoch", False)
        own = _Knowledge(
            history.entries,
            announced,
            own_checkpoint,
            script.has_loaded_later_files,
            edits,
            script.lost_files(saved, has_ended=_has_ended(saved)),
            seconds,
            begins_epoch,
            is_storage_away,
        )
        told: list[_Knowledge] = gather(own)
        history.entries = set().union(*(each.entries for each in told))
        if announced:
            _announce(self._announcement, b"")
        return told

    def _facts(self) -> Facts:
        history = self._history
        # A framework that has loaded a later checkpoint than at first has resumed by itself already.
        has_moved_on = self._origin is not None and self._loaded_step > self._origin
        is_at_origin = self._origin in (None, self._loaded_step)
        return Facts(
            failed=history.failed,
            obstacles=[*history.obstacles, *self._lost_files],
            has_anchor=self._anchor_step is not None or self._is_anchor_assumed,
            can_replay=is_at_origin and not self._has_loaded_later_files,
            seconds=self._seconds,
            replayed_seconds=history.replayed_seconds,
            can_resume_itself=bool(self._own_checkpoint) or has_moved_on,
            accepts_difference=ACCEPT_DIFFERENCE.read(),
            avoided=history.avoided,
            has_files=self._has_files,
        )

    # --- the start of the attempt --------------------------------------------------------------------------

    def choose(self, newest: Found | None, template: Template) -> Found | None:
        """Returns the state to continue from, or None to begin again. If neither can be right, the attempt ends."""
        if not self._is_on:
            return newest
        if self._is_storage_away and choose_rung(self._facts()._replace(has_anchor=True)) is Rung.SNAPSHOT:
            # A resume from memory must not wait out a bucket's outage for an anchor that it would not use.
            self._is_anchor_assumed = True
            return newest
        anchors = self._snapshots.anchors
        if self._anchor_step is None:
            self._anchor_step = anchors.find(self._step_of_files)
        if self._anchor_step is not None and self._anchor_step < self._loaded_step:
            self._anchor_step = None
        self.rung = choose_rung(self._facts())
        found = newest
        if self.rung is Rung.ANCHOR and self._anchor_step is not None and self._anchor_step < self.newest_step:
            found = anchors.read(template, self._anchor_step)
            if found is None:
                self._anchor_step = None
                self.rung = choose_rung(self._facts())
        if self.rung is Rung.SNAPSHOT or (self.rung is Rung.ANCHOR and found is newest):
            return newest
        self._descend(why_not_snapshot(self._facts()))
        return found if self.rung is Rung.ANCHOR else None

    def _descend(self, cause: str) -> None:
        """Goes on below the newest state in this process, or ends the attempt if the rung needs that."""
        self._step = self._step_of(self.rung)
        fall = self._fall(ResumeVerdict(self._step, FELL_BACK, ""), self.rung, cause)
        if self.rung is Rung.STOP:
            raise self._reason_to_stop(cause, self._facts())
        if self.rung is Rung.OWN_RESUME and self._own_checkpoint:
            self._restart(fall, self.rung, is_together=True, can_raise=True)
        self._snapshots.holds.add(BEHIND)
        if own_rank() == 0:
            if self.rung is Rung.REPLAY:
                self._history.add(Replayed(self._history.run, repr(time.time()), self._seconds))
            if self._announced != b"%d" % self.rung:
                report_verdict(fall)

    def begin(self, saved: Metadata | None, step: int, *, is_of_parent: bool) -> tuple[int | None, float]:
        """Notes that the loop begins at ``step``, from the state ``saved`` or without one.

        Returns the value for ``TrackedState.origin``.
        """
        history = self._history
        self._step = step
        self._finished = self._snapshots.failed_step
        failed = history.failed | history.avoided
        wants_anchors = any(each.rung is Rung.ANCHOR for each in history.obstacles) or Rung.SNAPSHOT in failed
        self._snapshots.anchors.is_needed = wants_anchors and Rung.ANCHOR not in failed
        if is_of_parent:
            origin, seconds = None, 0.0
        elif saved is not None:
            origin, seconds = _progress_of(saved)
        elif self.rung is Rung.OWN_RESUME:
            origin, seconds = self._origin, self._seconds
        else:
            origin, seconds = step, 0.0
        self._began = time.monotonic() - seconds
        self._listen()
        if own_rank() == 0:
            self._report_outlook()
        if self.is_behind:
            self._plan_snapshot(self.newest_step + 1)
        return origin, self._began

    @property
    def run_id(self) -> str:
        """The id that the run's states and traces have."""
        return self._history.run

    @property
    def is_replay(self) -> bool:
        """Whether the run has a state, but begins again."""
        return self.rung is Rung.REPLAY

    # --- in the training loop ------------------------------------------------------------------------------

    def _listen(self) -> None:
        """Has each obstacle of this process stored with the run at once, until the loop ends."""
        listen_to_obstacles(self._note_obstacle)

    def _note_obstacle(self, obstacle: Obstacle) -> None:
        history = self._history
        # The name of a file may have bytes that JSON can't carry.
        obstacle = obstacle._replace(cause=obstacle.cause.encode(errors="backslashreplace").decode())
        history.add(FoundObstacle(history.run, obstacle))
        self._has_new_obstacles = True
        STEPS.wake()
        self._report_outlook()

    def _report_outlook(self) -> None:
        """Keeps a stopped job from saying that no step is lost, if the next one may not use its newest state."""
        # The facts describe the state that this attempt has found, and the next one finds another.
        facts = self._facts()._replace(has_anchor=True, can_replay=True, seconds=time.monotonic() - self._began)
        if choose_rung(facts._replace(has_files=self._has_files or not self.is_behind)) is not Rung.SNAPSHOT:
            report_expected_fall(self._directory)

    def _tell_cost(self) -> None:
        """Names the worst obstacle, if a failure would cost more than the user has been told."""
        history = self._history
        self._has_new_obstacles = False
        history.read_memory()
        worst = max(history.obstacles, key=lambda each: each.severity)
        if not history.has_told(worst) and not ACCEPT_DIFFERENCE.read():
            history.add(Told(history.run, worst.severity))
            tell_user(cost_of(worst, time.monotonic() - self._began))

    @property
    def is_provisional(self) -> bool:
        """Whether no state of this attempt may be saved yet, not even after SIGTERM."""
        return self.is_behind or self.is_unjudged or self.is_unmeasured

    @property
    def is_behind(self) -> bool:
        """Whether the run has fallen, and has not come past its newest state yet."""
        return BEHIND in self._snapshots.holds

    def before_step(self, step: int) -> int:
        """Tells what new obstacles cost, and allows snapshots again once they are newer than all states.

        Returns the next step that needs this call.
        """
        self._listen()
        if self._has_new_obstacles:
            self._tell_cost()
        if self.is_behind and step > self.newest_step:
            # The thread of the votes reads the holds.
            self._snapshots.last_vote()
            self.end_hold()
        if not self._are_files_accepted and (self._has_files or not self.is_behind):
            self._accept_files()
        return self.newest_step + 1 if self.is_behind else NEVER

    def _plan_snapshot(self, step: int) -> None:
        """Postpones the snapshot of the step that has failed to ``step``, the first that a hold does not prevent."""
        self._snapshots.failed_step = max(self._snapshots.failed_step, step)

    def end_hold(self) -> None:
        """Allows snapshots again."""
        self._snapshots.holds.discard(BEHIND)
        if not self._are_files_accepted:
            self._accept_files()

    def _accept_files(self) -> None:
        self._are_files_accepted = True
        self._has_files = True
        self._script.accept_files()

    # --- the verdict ---------------------------------------------------------------------------------------

    def await_verdict(self, step: int) -> None:
        """Saves no state until `confirm`, which is expected before ``step``."""
        self._snapshots.holds.add(UNJUDGED)
        if step > self._step + 1:
            self._plan_snapshot(step)

    def confirm(self, *, is_final: bool) -> None:
        """Notes that the run goes on after its verdict. Unless that ``is_final``, its files may still be taken back."""
        self._snapshots.holds.discard(UNJUDGED)
        if is_final:
            self._files.end()

    @property
    def edits(self) -> list[str]:
        """The files and variables that the user has changed since the state was saved."""
        return self._edits

    def settle(self, verdict: ResumeVerdict, doubt: Doubt, *, is_together: bool) -> ResumeVerdict:
        """Returns ``verdict``, or the difference that ``doubt`` has if a second resume shows that it is no noise.

        If this is the first resume, the job may restart to get the second one.
        """
        history = self._history
        if not doubt.bits or self.is_noisy:
            return verdict
        judges = "all ranks" if is_together or world_size() == 1 else f"rank {own_rank()}"
        # The next job may have other edits.
        occasion = f"step {self._step}, {judges}, {self._job if self._edits else 'no edit'}"
        entry = Doubted(history.run, occasion, doubt.bits)
        if any(each.occasion == occasion for each in self._earlier_doubts):
            history.add(entry, is_together=is_together)
            return doubt.difference if doubt.difference and not history.is_noisy else verdict
        if doubt.difference is None:
            return verdict
        # Without daemons, the user may have to start the script again, which only a likely difference is worth.
        may_restart = ending.has_daemons() or (doubt.is_rarely_noise and not self._edits)
        if may_restart and history.add(entry, is_together=is_together):
            self._files.take_back()
            text = (
                f"step {doubt.difference.differs_at} differs slightly, so the run resumes again to see if that is noise"
            )
            again = replace(verdict, text=text, rung="same", restarts=True)
            self._restart(again, self.rung, is_together=is_together, can_raise=is_together)
        # No second resume decides, and a mixture of two experiments is worse than a stop.
        return doubt.difference if self._edits and doubt.is_rarely_noise else verdict

    def watch_end(self, recorded: Reach) -> EarlyEnd | None:
        """Returns the judge of a script that ends in a repeated step; None if no fall can follow.

        ``recorded`` is how far the trace shows the first pass to have come.
        """
        # An edit is the likelier cause of an exception.
        if not self.can_fall or self._edits:
            return None
        files = self._files
        announcement = self._announcement

        def before_restart() -> None:
            files.take_back()
            _announce(announcement, b"unknown")

        reached = max(recorded, Reach(self.newest_step), Reach(self._finished))
        return EarlyEnd(self._history, self._facts(), self._rungs_of_state(), self._step, reached, before_restart)

    def _rungs_of_state(self) -> set[Rung]:
        """Returns the rungs that are wrong if this resume is."""
        if self.is_replay:
            return {Rung.REPLAY}
        return {Rung.SNAPSHOT, Rung.ANCHOR} if self._step == self._anchor_step else {Rung.SNAPSHOT}

    @property
    def is_unjudged(self) -> bool:
        """Whether the resume may still turn out to be wrong."""
        return UNJUDGED in self._snapshots.holds

    @property
    def can_fall(self) -> bool:
        """Whether a resume that differs ends this attempt."""
        return self._is_on and self.rung <= Rung.ANCHOR and not ACCEPT_DIFFERENCE.read()

    def fall(
        self, verdict: ResumeVerdict, *, is_together: bool, can_raise: bool, before_replay: Callable[[], object] = bool
    ) -> NoReturn:
        """Ends this attempt, whose resume differs, so that the next one takes a lower rung or the job stops.

        Args:
            is_together: whether all ranks call this. Otherwise this rank has judged for itself.
            can_raise: whether an exception would reach the script.
            before_replay: is called if the next attempt begins the training again.
        """
        history = self._history
        self._files.take_back()
        facts = self._facts()._replace(differs_after_edit=bool(self._edits))
        # The edit may be the only cause, and the user may undo it.
        if not self._edits:
            failed = sorted(self._rungs_of_state())
            stored = [history.add(Failed(history.run, rung), is_together=is_together) for rung in failed]
            # A restart that knows nothing of this fall would resume in the same way, for ever.
            facts = self._facts()._replace(failed=history.failed if all(stored) else set(Rung))
        rung = choose_rung(facts)
        if rung is Rung.REPLAY:
            before_replay()
        if rung is not Rung.STOP:
            fall = self._fall(verdict, rung, verdict.text)
            self._restart(fall, rung, is_together=is_together, can_raise=can_raise)
        if own_rank() == 0 or not is_together:
            report_verdict(verdict)
        if is_together:
            # The end of the job must not overtake the verdict.
            barrier()
        cause = f"the resumed run differs from step {verdict.differs_at} on"
        ending.stop(self._reason_to_stop(cause, facts), can_raise=can_raise)

    def compare_step_size(self, meter: StepMeter) -> None:
        """Stops the job if an edit gives a step another number of samples, and saves no state until that is known.

        The verdict can't tell, because half the batch size with twice the accumulation has other batches too.
        """
        former = meter.latest
        if not (former and self._edits and self.can_fall):
            return

        def compare(present: StepSize | None) -> None:
            if RESIZING.sizes and present:
                before = former.comparable_to(present).samples
                now = present.comparable_to(former).samples
                if before != now:
                    self._files.take_back()
                    cause = f"a step takes another number of samples ({before} before, {now} now)"
                    facts = self._facts()._replace(differs_after_edit=True)
                    ending.stop(self._reason_to_stop(cause, facts), can_raise=False)
            self._snapshots.holds.discard(UNMEASURED)

        self._snapshots.holds.add(UNMEASURED)
        meter.when_known(compare)

    @property
    def is_unmeasured(self) -> bool:
        """Whether `compare_step_size` may still stop the job."""
        return UNMEASURED in self._snapshots.holds

    def miss_position(self, cause: str) -> None:
        """Falls, if that is possible, because the script has not come to its saved position. Any rank may call it."""
        if self.can_fall:
            text = f"the resumed run differs before step {self._step}: {cause}"
            self.fall(
                ResumeVerdict(self._step, DIFFERS, text, differs_at=self._step), is_together=False, can_raise=False
            )

    def refuse_read(self, cause: str, set_aside: Callable[[], bool]) -> None:
        """Ends this attempt, because a step would read a later step's file. Any rank may call it, in any step.

        Args:
            set_aside: makes the file right for a replay, and returns whether it could.
        """
        if ACCEPT_DIFFERENCE.read() or self.rung is Rung.OWN_RESUME or self._has_ended:
            return
        verdict = ResumeVerdict(self._step, DIFFERS, cause, differs_at=self._step)
        if (self.is_replay or not self._has_state) and set_aside():
            again = replace(verdict, outcome=NOT_CHECKED, text=f"the run begins again, because {cause}", rung="same")
            self._restart(again, self.rung, is_together=False, can_raise=False)
        if self._is_on:
            self._seconds = max(self._seconds, time.monotonic() - self._began)
            self.fall(verdict, is_together=False, can_raise=False, before_replay=set_aside)
        self._files.take_back()
        cure = f"To continue nevertheless, add --accept-difference, or set {ACCEPT_DIFFERENCE}=1"
        reason = StoppedAsDifferent(f"the run can't continue exactly, because {cause}. Its state is kept. {cure}")
        ending.stop(reason, can_raise=False)

    def _restart(self, fall: ResumeVerdict, rung: Rung, *, is_together: bool, can_raise: bool) -> NoReturn:
        if rung is Rung.OWN_RESUME and self._own_checkpoint:
            self._script.leave_to_script()
        _announce(self._announcement, b"%d" % rung)
        if is_together:
            # The report ends all ranks, so each must have stored its notes.
            barrier()
        ending.restart(replace(fall, restarts=True), reports=own_rank() == 0 or not is_together, can_raise=can_raise)

    def _step_of(self, rung: Rung) -> int:
        return self._anchor_step if rung is Rung.ANCHOR and self._anchor_step else self._loaded_step

    def _fall(self, verdict: ResumeVerdict, rung: Rung, cause: str) -> ResumeVerdict:
        """Returns ``verdict`` as the report of a fall to ``rung``."""
        if rung is Rung.ANCHOR:
            place = "" if self._anchor_step is None else f" at step {self._anchor_step}"
        elif rung is Rung.OWN_RESUME and self._own_checkpoint:
            place = f" {shown_path(self._own_checkpoint)}"
        elif rung is Rung.REPLAY and self._origin is None:
            place = " from its parent's checkpoint"
        else:
            place = f" from step {self._loaded_step}"
        text = f"the run {FALLS_BACK.get(rung, 'stops')}{place}, because {cause}"
        return replace(verdict, outcome=FELL_BACK, text=text, rung=rung.name.lower().replace("_", " "))

    def _reason_to_stop(self, cause: str, facts: Facts) -> StoppedAsDifferent | OtherExperiment:
        if facts.differs_after_edit and (options := self._script.options_to_change):
            return OtherExperiment.because(f"{cause}, after a change of {some(self._edits, ', ')}", options)
        return StoppedAsDifferent(
            f"the run can't continue exactly, because {cause}. It is not replayed, because {why_no_replay(facts)}. "
            f"The state of step {self.newest_step} is kept. To continue from it nevertheless, add --accept-difference, "
            f"or set {ACCEPT_DIFFERENCE}=1"
        )


def _announce(area: Area | None, rung: bytes) -> None:
    with contextlib.suppress(OSError):
        if area:
            area.write_header(rung)


def _progress_of(saved: Metadata) -> tuple[int | None, float]:
    """Returns ``Metadata.progress``. For a state without it, the run's failure history has an upper bound."""
    if "progress" in saved:
        origin, seconds = saved["progress"]
        return origin, seconds
    return 0, Failures(*saved["failures"]).seconds if "failures" in saved else math.inf


def _has_ended(saved: Metadata) -> bool:
    """Returns whether a state is from after the last step of its training, so that a resume makes no step from it."""
    has_ended, _ = saved.get("loop", (False, {}))
    return has_ended or LoopPlace(*saved.get("place", ())).has_ended
