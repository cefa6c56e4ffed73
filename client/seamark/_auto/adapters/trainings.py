"""Adds a training loop to the run record, and rejects the state of another run. All ranks must take part."""

from __future__ import annotations

import contextlib
import math
import os
import time
import weakref
from collections.abc import Iterable, Mapping

from seamark._auto.adapters import user_changes
from seamark._auto.adapters.attaching import Unsupported
from seamark._auto.adapters.experiments import Experiment, edits_since, fingerprint_at
from seamark._auto.adapters.leaks import escape_leak
from seamark._auto.adapters.one_name import paths_in_script, rename_in_script
from seamark._auto.adapters.same_code import FAILED, check_code
from seamark._auto.adapters.trainer_record import TrainerRecord, chosen_directory
from seamark._auto.files import spelling
from seamark._auto.files.provisional import ProvisionalFiles
from seamark._auto.hooks import compiling, loggers
from seamark._auto.phases import stage_of_loop
from seamark._auto.record import directory, finished, names
from seamark._auto.record.events import RESUMED, DamagedRecord, Note, TrainingStarted, only, read_events
from seamark._auto.record.parent import state_directory
from seamark._auto.record.restarts import UNPROTECTED
from seamark._auto.run.finishing import RANKS
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._auto.sync.dispatch import dispatch_outputs
from seamark._auto.sync.of_run import TRAVELS
from seamark._base import urls
from seamark._base.aborts import OtherExperiment
from seamark._base.environment import CHECKPOINT_DIR, RESUME_FROM
from seamark._base.exceptions import system_exit
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._base.ladder import Obstacle
from seamark._base.shortening import run_with
from seamark._base.shown_paths import shown_path
from seamark._engine.pacing import Failures
from seamark._engine.training_run import TrainingRun, explained
from seamark._protocol.messages.advice import STOPPED_RUN
from seamark._state.schema import Metadata, PackedState, entries
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import barrier, gather, of_rank, own_rank
from seamark._worker.connection.notices import some, tell_detail, tell_user


def name_protected(what: str, place: str) -> None:
    """Tells the user to which loop or trainer auto-resume is attached, and where it saves."""
    script = current_run()
    files = ", with the run's outputs" if script and script.travel and script.travel.is_on else ""
    tell_user(f"auto-resume is attached to {what}, and saves to {shown_path(place)}{files}")


def packed_files(script: ScriptRun) -> PackedState:
    """Returns the snapshot entries for the script's files, and the time."""
    files = script.outputs.at_snapshot()
    compiling.suggest_option(script)
    script.record.catch_up()
    return entries(**files) | entries(taken_at=time.time())


class RecordedTraining(TrainerRecord):
    """The entry of one training loop in the record of the run ``script``. It passes the lifecycle's events to the run.

    Args:
        loop: as in `TrainingStarted`; None for a trainer.
        since: when the script has entered the loop, if that was earlier.
        trainer: the framework's object, if a trainer runs the loop.
    """

    sees_edits = True

    def __init__(
        self,
        script: ScriptRun,
        loop: tuple[str, int] | None,
        output: str = "",
        name: str = "",
        *,
        is_first: bool = False,
        since: float = 0.0,
        trainer: object = None,
    ) -> None:
        self._script = script
        self._output = output
        self._trainer = trainer
        # The user may have named a file of the parent on purpose, as a teacher for example.
        self._paths_of_setup = paths_in_script([trainer]) if script.parent else set()
        self._since = since or time.time()
        record = script.record
        script.agree()
        if any(gather(script.is_left_to_script)):
            raise Unsupported("the run has fallen back to the script's own checkpoints")
        script.outputs.hidden.clear()
        loop = loop or ("", len(script.trainings))
        known = {each.loop: each for each in (*script.saved, *script.trainings)}
        number = known[loop].number if loop in known else len(known)
        self._saved = next((each for each in script.saved if each.loop == loop), None)
        of_run = script.directory
        state = ""
        was_there = self._saved is not None
        if own_rank() == 0:
            if not record.places:
                of_run = directory.create(of_run, record.job)
            # A trainer's output directory may have the state of the run's parent.
            if loop[0] or script.parent:
                state = state_directory(of_run, number, loop)
            else:
                state = self._of_trainer(of_run, number, name, chosen_directory(is_first))
            # Lightning's state may be in the run's own directory.
            was_there = was_there or (directory.exists(state) and urls.real(state) != of_run)
        parents = [(each.directory, each.step) for each in script.parent.loops] if script.parent else []
        parent = next(iter(parents[number:]), ("", 0))
        files = script.step_of_files(number)
        told = gather((record.host, of_run, state, was_there, parent, files))
        _, of_run, self.directory, self.was_there, self.parent, _ = told[0]
        hosts = [host for host, *_ in told]
        self.step_of_files = min((step for *_, step in told if step is not None), default=None)
        event = TrainingStarted(number, loop, "", output, script.identity, script.seed, script.command)
        event.fingerprint = self._saved.fingerprint if self._saved else None
        self._join(record, hosts, event, name)
        if not script.trainings:
            self._add_place(of_run)
            with directory.locking(of_run, record.job):
                pass
            if self._leads_host:
                record.add(Note(RANKS, hosts.count(record.host)))
        script.add_training(event, of_run)

    def open(self, *, has_begun: bool) -> None:
        """Reads the earlier notes, and adds this training loop to the record, unless an earlier attempt has."""
        if not urls.real(self.directory).startswith(f"{self._script.directory}/"):
            # Only the trainer's directory may have outlived the last host, so it has a copy of the record.
            self._read_beside_state(has_begun=has_begun)
        self.notes |= self._script.notes
        if self._leads_host and self._saved is None:
            self._record.add(self._event)

    @property
    def is_last_saved(self) -> bool:
        """Whether no earlier attempt reached a later training loop than this one."""
        return self._event.number >= len(self._script.saved) - 1

    def accept(self, run: TrainingRun, state: TrackedState, built: Mapping[str, str], *, has_state: bool) -> None:
        """Records the fingerprint. Raises RestartAbort if the saved state belongs to another run."""
        script = self._script
        script.cancel_at_exit(run.save_canceller)
        state.census.streams = script.outputs.writers.streams.openings
        self._first_settings = state.state.settings.first
        self._is_of_parent = run.is_of_parent
        self._can_fall = run.descent.can_fall
        if has_state and self._event.loop[0] and self._saved is None:
            raise DamagedRecord(script.directory, f"it does not name the loop that has saved {self.directory}")
        if has_state and script.outputs.own_checkpoints:
            # These are the checkpoint's settings, and no edit of the script that a note should name.
            state.state.settings.first = {}
        if not has_state and not run.descent.is_behind:
            self._restart_for_own_checkpoint()
        check_code(script, self._saved)
        experiment = Experiment(script, built)
        now = experiment.fingerprint
        # Any setup may start from a parent.
        is_judged = (has_state or run.descent.is_replay) and own_rank() == 0 and not self._is_of_parent
        before = saved = self._event.fingerprint if is_judged else None
        if script.parent and self._is_of_parent:
            before = script.parent.loops[self._event.number].fingerprint
        self._fingerprints = before, now
        is_restart = self._saved is not None and self._saved.job == self._record.job
        differences = experiment.differences(saved, is_restart=is_restart) if saved else []
        differences, is_edited = of_rank(0, (differences, script.edits.has_any))
        self.is_edited = is_edited or self._is_of_parent
        if state.variables:
            state.variables.keeps_constants = self.is_edited
        if differences and not ACCEPT_DIFFERENCE.read():
            finding = f"the state in {shown_path(self.directory)} belongs to another experiment, because these differ"
            raise OtherExperiment.because(f"{finding}: {some(differences, ', ')}", self.options_to_change)
        if has_state and run.continues_earlier_run and self.is_last_saved and not self._is_of_parent:
            user_changes.check_own_checkpoints(script, self.directory, run.step, stage_of_loop(self._event.number))
        # This record outlives the loop, and the descent refers to the snapshots.
        self._descent = weakref.proxy(run.descent)
        script.outputs.read_backs.refuse = weakref.WeakMethod(run.descent.refuse_read)
        if own_rank() == 0 and self.is_last_saved:
            script.record_parent()
            user_changes.name_skipped_steps(script, run.step)
        if saved and not differences and not script.edits.is_new:
            now.built = saved.built | now.built
        self._record_fingerprint(now)
        if script.notes.get(UNPROTECTED):
            script.note(UNPROTECTED, value=False)
        self._let_outputs_travel(run)
        if not has_state:
            self.resume(None, 0)

    @property
    def _run_of_state(self) -> str:
        """The directory that ``--resume-from`` needs for this loop's state. A trainer's may be another command's."""
        return self._script.directory if self._saved or self._event.loop[0] else self.directory

    @property
    def how_to_change(self) -> str:
        """The sentence that says how to continue this loop's state with other settings."""
        return f"To continue with the new ones, stop this job. After that{run_with(self.options_to_change)}"

    @property
    def options_to_change(self) -> tuple[str, ...]:
        """The options of ``seamark run`` that `how_to_change` suggests."""
        return user_changes.resume_from_options(self._run_of_state)

    @property
    def own_checkpoint(self) -> str:
        """A checkpoint of this loop that the script's setup code has looked for or loaded; empty if there is none."""
        outputs = self._script.outputs
        wanted = outputs.own_checkpoints or outputs.hidden.missed_checkpoints(stage_of_loop(self._event.number))
        return wanted[-1] if wanted else self.given_checkpoint

    @property
    def has_loaded_later_files(self) -> bool:
        """Whether the code before the loop has loaded a file that the run has written after that code first ran."""
        return bool(self._script.outputs.own_checkpoints)

    def edits_since(self, saved_at: float) -> list[str]:
        """Names the files and variables that the user has changed since an earlier job saved its state."""
        return edits_since(self._script, self._event.number, saved_at)

    def lost_files(self, saved: Metadata, *, has_ended: bool) -> list[Obstacle]:
        """Returns the files that can't go on from the state ``saved``, although no verdict would show that."""
        script = self._script
        is_of_parent = script.parent is not None and saved.get("taken_at", 0.0) < script.parent.at
        if is_of_parent or script.outputs.script_resumes_itself or (self.is_last_saved and not has_ended):
            return []
        return script.outputs.writers.obstacles_to(saved)

    @property
    def attempt_files(self) -> ProvisionalFiles:
        """The files that this attempt's repeated steps change."""
        return self._script.outputs.provisional

    def leave_to_script(self) -> None:
        """Has later attempts show the script its own checkpoints, and restore nothing."""
        self.refuse()
        self._script.leave_to_script()

    def accept_files(self) -> None:
        """Notes that the run trains on with the files that this host has, so that they fit all further states."""
        if self._script.travel and self.is_last_saved:
            self._script.travel.lift_limit()

    def refuse(self) -> None:
        """Takes back what the setup code has done to the run's files, because the job ends before its first step."""
        self._script.outputs.undo()
        self._script.remove_links(self._script.outputs.links)

    def _let_outputs_travel(self, run: TrainingRun) -> None:
        script = self._script
        if script.travel:
            with explained():
                found = script.travel.begin_training(script.directory, self._output, self._since)
            states = {each.number: self._record.absolute(each.directory) for each in script.trainings}
            if dispatch_outputs(script.travel, run, self._record.host, found, [states[n] for n in sorted(states)]):
                script.note(TRAVELS)
                return
        if self._saved is None:
            self._name_local_files()

    def _restart_for_own_checkpoint(self) -> None:
        """Ends this attempt if the script's own checkpoint was hidden in favour of a state that can't be restored.

        Training would start from step 0 and overwrite that checkpoint. Whether a state is complete and intact shows
        only here, when all ranks have read it.
        """
        stage = stage_of_loop(self._event.number)
        outputs = self._script.outputs
        missed = outputs.hidden.missed_checkpoints(stage) if self.is_last_saved else []
        own = [path for path in missed if outputs.journal.first[path].job != self._record.job]
        if path := next(filter(None, gather(own[-1] if own else "")), ""):
            self._script.note(UNPROTECTED)
            self._script.keep_state()
            # The first exit ends the other ranks, so all hosts need the note before it.
            barrier()
            tell_user(
                f"Seamark has no complete state of this run, so the script has to start again, and can then load its "
                f"own {shown_path(path)}"
            )
            raise system_exit(FAILED)

    def before_restore(self, saved: Metadata, reached: int) -> None:
        """Leaves out variables that have exhausted the memory after earlier resumes."""
        if self.is_last_saved:
            escape_leak(
                self._script, saved.get("variables", {}).get("growing", ()), reached, leads_host=self._leads_host
            )

    def after_restore(self, state: TrackedState, saved: Metadata, step: int) -> None:
        """Applies the user's changes to the state of a parent, and names those to any other."""
        before, now = self._fingerprints
        if self._script.parent and self._is_of_parent and self.is_last_saved:
            if own_rank() == 0:
                saved_at = saved.get("taken_at", 0.0)
                before = fingerprint_at(self._script.parent.run, self._event.number, saved_at) or before
            user_changes.apply_changes(self._script.parent, state, saved, before, now)
            state.state.settings.first = self._first_settings
            # A restored path, such as that of the best checkpoint, has to lead to this run's copy.
            rename_in_script(self._script.inherited, [self._trainer], kept=self._paths_of_setup)
        else:
            user_changes.name_kept_constants(state)
            self._descent.compare_step_size(state.step_meter)
        if before:
            user_changes.name_other_steps(state, saved, step, before, now, is_edited=self.is_edited)

    @property
    def as_parent(self) -> str:
        """The value of ``--resume-from`` that starts a new run from this one."""
        return self._script.directory

    @property
    def is_repeated(self) -> bool:
        """Whether an earlier attempt has begun this same training, which is then repeated even without a state."""
        script = self._script
        is_own = self._saved is not None and not script.parent
        return is_own and not script.outputs.script_resumes_itself and not script.edits.has_any

    @property
    def how_to_restart(self) -> str:
        """The clause that says how to discard the state that an earlier job has left."""
        place = self._script.directory if self._event.loop[0] else self.directory
        return f"to start again, remove {shown_path(place)} or use --from-scratch"

    def begin_rerun(self, saved: Metadata) -> None:
        """Protects the outputs from the code that runs again with later weights."""
        self._script.begin_rerun(saved)

    def mark_unprotected(self) -> None:
        """Lets a later attempt see the script's own checkpoints."""
        self._script.leave_unprotected()

    def resume(self, saved: Metadata | None, step: int) -> None:
        """Ends the replay if this is the run's latest training loop. Call it when the loop's state is restored."""
        script = self._script
        number = self._event.number
        # An earlier loop may have been left before its verdict.
        self.attempt_files.end()
        if not self.is_last_saved:
            script.repeat_steps(saved or {})
            self._begin_provisional_steps(saved)
            return
        if saved is None:
            script.start_over()
        else:
            if Failures(*saved.get("failures", ())).is_stopped and not self._is_of_parent:
                script.outputs.note_stop(saved.get("taken_at", math.inf))
            script.resume(saved, number, step, is_of_parent=self._is_of_parent)
            if not self._is_of_parent:
                loggers.after_resume()
        self._begin_provisional_steps(saved)
        if self._leads_host:
            self.note(RESUMED, step)
        if saved is None and number == own_rank() == 0:
            if RESUME_FROM in os.environ:
                tell_user("--resume-from names another of this command's trainings, so this one begins at step 0")
                return
            if script.saved:
                return
            with contextlib.suppress(OSError):
                _name_finished(f"{os.path.dirname(script.directory)}/{script.identity}")
                _name_unused(directory.unused_states(script.directory, [script.record.program], script.record.roots))

    def _begin_provisional_steps(self, saved: Metadata | None) -> None:
        taken_at = saved.get("taken_at", 0.0) if saved and self._can_fall else None
        self.attempt_files.begin(self._event.number, taken_at)

    def _of_trainer(self, of_run: str, number: int, name: str, chosen: str) -> str:
        """Returns the directory for a trainer's state. ``chosen`` is the one that the user has named, if any."""
        saved = self._saved
        if saved and saved.output and not chosen and self._joins_first_output(saved):
            first = self._script.record.absolute(saved.directory)
            if urls.is_url(first):
                return first
            # The record has the real path, and the job knows the directory by the one that the script spells.
            spelling.learn_from_write(self._output, self._script.record)
            return urls.relative(spelling.spelled(first))
        usual = os.path.join(chosen or self._output, name)
        in_run = f"{of_run}/trainer-{number + 1}"
        task = names.task_of(os.environ)
        has_run_directory = bool(os.environ.get(CHECKPOINT_DIR)) and not chosen
        if has_run_directory and urls.is_url(usual):
            return in_run
        if not has_run_directory and not task:
            usual = finished.current(usual)
        is_of_old_release = directory.saved_at(usual) and not only(TrainingStarted, read_events(usual))
        if is_of_old_release:
            return usual
        if has_run_directory:
            return in_run
        return finished.current(f"{usual}-{names.checksum(task):08x}") if task else usual

    def _joins_first_output(self, saved: TrainingStarted) -> bool:
        """Whether the trainer's output directory is its original one, or differs from it only in a timestamp.

        In the second case, a local directory is symlinked to the original.
        """
        first = self._script.record.absolute(saved.output)
        new = urls.real(self._output)
        if new == urls.real(first):
            return True
        if names.with_stamps(new, names.STAMP.findall(first)) != first or not self._script.has_state:
            return False
        if urls.is_url(new):
            return True
        with contextlib.suppress(OSError):
            os.makedirs(first, exist_ok=True)
            os.makedirs(os.path.dirname(new), exist_ok=True)
        if not self._script.outputs.link(new, first):
            tell_user(f"the run's earlier output is in {first}, and its new output in {new}")
        return True


def _name_finished(name: str) -> None:
    if earlier := finished.latest(name):
        options = user_changes.resume_from_options(earlier)
        tell_user(
            f"this command has finished a run before, which stays in {shown_path(earlier)}. This job begins a new "
            "one: --skip-if-finished would exit instead. To train the finished run further, stop this job. After that"
            + run_with(options),
            options=options,
        )


def _name_unused(directories: Iterable[str]) -> None:
    if runs := sorted(directories, key=directory.saved_at, reverse=True):
        found = [*map(shown_path, runs)]
        options = user_changes.resume_from_options(runs[0])
        tell_user(
            f"this job starts from step 0. The same script has left a state in {some(found, ', ')}, with other "
            "arguments or as another task",
            code=STOPPED_RUN,
        )
        # In a sweep, that run is a sibling which this job must not continue.
        tell_detail(f"to continue the run in {found[0]} with this job's arguments{run_with(options)}")
