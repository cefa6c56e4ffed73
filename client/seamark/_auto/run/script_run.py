"""The run of this process: its directory and its record, from the start of the script to its exit."""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from seamark._auto.files.edits import NAMED, Edits
from seamark._auto.files.inheritance import inherit
from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.outputs import Outputs
from seamark._auto.phases import IN_LOOP, REPLAY, RERUN, RunEvent, RunPhase, ScriptPosition, stage_of_loop
from seamark._auto.record import directory, finished, names
from seamark._auto.record.directory import BEGUN_ANEW
from seamark._auto.record.events import (
    PARENT,
    RESUMED,
    UPDATED,
    DamagedRecord,
    Event,
    Note,
    RunRecord,
    TrainingStarted,
    Wrote,
    latest_trainings,
    only,
)
from seamark._auto.record.fingerprint import ARGUMENTS, Sources
from seamark._auto.record.input_files import InputFiles
from seamark._auto.record.outside import with_moved
from seamark._auto.record.parent import DEAD_END, Parent, find_parent
from seamark._auto.record.restarts import UNPROTECTED, UnprotectedRestart
from seamark._auto.record.stored_records import has_peers
from seamark._auto.run import done_scripts, known_loops
from seamark._auto.run.changed_outputs import refuse_rewritten, tell_if_all_absent
from seamark._auto.run.ending import Ending
from seamark._auto.run.expected_resume import expect_resume
from seamark._auto.run.finishing import Finishing, present_notes, remove_links
from seamark._auto.run.held_files import HeldFiles, files_of_training
from seamark._auto.sync.from_parent import restore_outputs_of
from seamark._auto.sync.of_run import TRAVELS, Travel
from seamark._base import urls
from seamark._base.aborts import RunRefused
from seamark._base.environment import (
    AUTO_RESUME,
    CHECKPOINT_DIR,
    FROM_SCRATCH,
    LOOPS_DIRECTORY,
    PARENT_PROGRAM,
    PARENT_STEP,
    RESUME_FROM,
)
from seamark._base.exceptions import ABORT_EXIT_CODE, RestartAbort
from seamark._base.job_settings import ACCEPT_DIFFERENCE, COPY_OUTPUTS
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import calling_packages
from seamark._engine.prefetching import prefetch_state
from seamark._migrations.run import look_for_former_name
from seamark._objects.locations import any_store
from seamark._objects.store import StoreError, abort_after
from seamark._worker.connection.notices import abort_job, some
from seamark._worker.host import launched
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.stops import preemption, script_handlers
from seamark._worker.user_stops import QUIT_REASON, has_quit_debugger, is_job_interrupted

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

PLACE = "directory of the run"
"""The name of the `Note` with the name of the run's directory, by which a restart finds it without asking a bucket."""
OWN_RESUME = "left to its own resume"
"""The name of the `Note` of a run that has fallen back to the script's own checkpoints, and stays with them."""
KILLS = "kills with a leak"
"""The name of the note that has the fields of ``leaks.Kills``."""


class ScriptRun:
    """The run that this process's script belongs to. It owns the run's phase, and passes events on to the files.

    Attributes:
        pid: the process that runs the script.
        position: the run's phase, and the stage of the script.
        directory: the directory with the run record and the states of custom loops.
        saved: the training loops of earlier attempts, in order.
        trainings: the training loops that this process has reached.
        notes: the values that earlier attempts have recorded, by name.
        has_state: whether a snapshot or checkpoint is expected to exist.
        is_left_to_script: whether the run has fallen back to the script's own resume, and so is not protected.
        is_left_out: whether a command's script need not run, because an earlier attempt has reached its end.
        is_repeated: whether this process continues an earlier attempt.
        is_in_custom_loop: whether a custom loop is currently training.
        watches_files: whether the hooks act. They don't in a process that is no rank, or after the run has finished.
        travel: restores and sends the outputs; None in a process that is no rank.
        ending: stores what stays of the run when the script has ended.
        is_refused: whether the job was aborted before its script ran.
        parent: the run from whose checkpoint this one has started, if any.
        inherited: maps the parent's folders and logs to this run's, once their files are copied.
        edits: compares the script and its configuration with those of earlier starts.
        inputs: the data files that this process has read.
        may_start_ranks: whether other ranks may be children of this process.
        on_first_training: is called when the first training loop has made `directory` final.
        began_at: when the script has started, or the command that has launched it.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.directory = self.identity = self.seed = ""
        self.command = 0
        self.record = RunRecord({})
        self.sources = Sources()
        self.position = ScriptPosition(RunPhase.FIRST_SETUP)
        self.outputs = Outputs(self.record, [], self.position)
        self.edits = Edits([], self.sources, self.outputs.journal)
        self.inputs = InputFiles()
        self.began_at = 0.0
        self.on_first_training: Callable[[], None] = lambda: None
        self._restart = UnprotectedRestart(self.record, [])
        self.saved: list[TrainingStarted] = []
        self.trainings: list[TrainingStarted] = []
        self.notes: dict[str, Any] = {}
        self.has_state = self.is_repeated = self.is_in_custom_loop = self.is_refused = False
        self.is_left_to_script = False
        self.is_left_out = False
        self.watches_files = True
        self.travel: Travel | None = None
        self.ending = Ending()
        self.parent: Parent | None = None
        self.inherited: dict[str, str] = {}
        self._from_parent: list[Event] | None = None
        """The events from the parent's record, until this run's record has them."""
        self._keeps_state = self._has_running_trainer = self.may_start_ranks = False
        self._cancel_save: Callable[[], None] = lambda: None
        """Cancels a background write, which would recreate the removed directory."""
        self._argv: Sequence[str] = ()
        self._path = ""
        """The path for the identity of the typed command."""
        self._roots: dict[str, str] = {}
        """The roots of all records of this process, which grow once the events show where folders have moved."""
        self._set = -1
        self._has_lost_files = False
        """Whether another training of the command has overwritten a file that this run's steps have written."""
        self._store: Any = None
        self._memory: HostMemory | None = None
        self._held: HeldFiles | None = None
        """The links to the earlier attempts' files, in a rank that has not reached its first training loop."""

    @property
    def is_in_script(self) -> bool:
        """Whether this is the process that runs the script, and not a fork such as a loader's worker."""
        return self.pid == os.getpid()

    # --- the start -----------------------------------------------------------------------------------------

    def open(self, command: Sequence[str]) -> None:
        """Identifies the run of ``command``, and reads its record.

        Call it before the script, which may change its arguments and its working directory.
        """
        self.pid = os.getpid()
        self.began_at = launched.start_of_attempt()
        self.sources = Sources(os.environ, command)
        self._argv = list(command)
        self._set = -1
        # A script that starts its own ranks has no rank yet, or is the only worker.
        self.may_start_ranks = (
            os.environ.get("WORLD_SIZE", "1") == "1" and "--multiprocessing-fork" not in sys.orig_argv
        )
        self.command = names.pattern_of(" ".join(command[1:]))
        self.sources.checksums[ARGUMENTS] = names.checksum(
            names.identity_of([names.STAMP.sub("", word) for word in command], {})
        )
        if not launched.is_below_launcher() or LOOPS_DIRECTORY not in os.environ:
            # Identify the run by the typed command: a shell script may change the ranks' arguments.
            parent = urls.real(os.environ.get(CHECKPOINT_DIR, ""))
            os.environ[LOOPS_DIRECTORY] = os.path.join(parent, names.identity_of(command, os.environ))
            look_for_former_name(command)
        self._path = os.environ[LOOPS_DIRECTORY]
        self.ending = Ending(is_kept=finished.is_kept(os.environ))
        roots = {"$CHECKPOINTS": os.path.dirname(self._path)} if os.environ.get(CHECKPOINT_DIR) else {}
        self._roots = roots | {".": os.getcwd()}
        self.record = RunRecord(self._roots)
        self.inputs = InputFiles(self.record.portable, self.record.absolute)
        if command[0] != "seamark._program":
            os.environ[PARENT_PROGRAM] = launched.program_of(command)
        self.find_place()

    def find_place(self) -> None:
        """Finds the run directory and reads its record.

        A process started by a launcher may learn which set of ranks it belongs to only from its process group.
        """
        if not self.trainings and self._set != (number := launched.set_number()):
            self._set = number
            try:
                self._read(number)
            except (RestartAbort, StoreError) as error:
                self._keeps_state = self.is_refused = True
                self._release_files()
                _abort(error)
        self.record.rank = launched.own_rank()

    def _read(self, number: int) -> None:
        """Opens the run of the set of ranks with this ``number``, which is 0 in a process that is no rank."""
        ending = f"-{number}-{launched.checksum_of(self._argv):08x}" if number > 1 else ""
        name = self._path + ending
        area = f"{launched.RECORD}{number} {ending}"
        self._memory = launched.job_memory() if number else None
        program = launched.program_of(self._argv)
        self.identity = os.path.basename(name)
        self.record = record = RunRecord(self._roots, program, self._memory, area)
        is_in_memory = any(not record.is_present(each) for each in only(TrainingStarted, record.read()))
        self.directory = name
        if number:
            self._find_directory(name, discards=FROM_SCRATCH in os.environ and not is_in_memory)

        events = record.read()
        self._roots |= with_moved(self._roots, events)
        trainings = only(TrainingStarted, events)
        if record.places and not trainings:
            _check_no_state_in(self.directory)
        earlier = [event for event in events if event.program in ("", program) and not record.is_present(event)]
        states = [record.absolute(each.directory) for each in latest_trainings(earlier)]

        has_begun = any(map(record.is_present, trainings))
        # Another program of the command, such as one that prepares the data, must not release the files.
        is_other_program = bool(trainings) and not states
        may_resume = number and not has_begun and not is_other_program and self._argv[0] != "seamark._program"
        self._held = HeldFiles(self.directory, record) if may_resume else None
        self._take_over_files(earlier, states, is_in_memory=is_in_memory)

        if may_resume and self._memory and all(note.name != UNPROTECTED for note in only(Note, earlier)):
            prefetch_state(self._memory, number, next(iter(states), ""), is_in_memory=is_in_memory)

        self.travel = None
        if number and os.environ.get(CHECKPOINT_DIR):
            self.travel = Travel(record, area, number, self._argv)
            if any(note.name == TRAVELS for note in only(Note, earlier)):
                with self._restoring_outputs():
                    self.travel.restore(self.directory, states, earlier)
        inherited = self._inherit(events, number) if number else []
        if self.parent and not is_in_memory and not any(map(directory.saved_at, states)):
            self._restore_outputs_of(self.parent)

        seeds = (each.seed for each in (*trainings, *only(TrainingStarted, inherited)) if each.seed)
        self.seed = next(seeds, os.environ.get(AUTO_RESUME, ""))
        overwritten = done_scripts.overwritten_files(self.directory, earlier, record)
        of_steps = (record.absolute(each.path) for each in only(Wrote, earlier) if each.is_of_loop)
        self._has_lost_files = bool(overwritten) and not overwritten.isdisjoint(of_steps)
        self._prepare_replay([*inherited, *earlier], is_in_memory=is_in_memory)
        self.watches_files = number > 0
        if self.travel:
            self.outputs.before_write = self._restore_directory
            self.outputs.write_log = self.travel.write_log
        self.is_left_out = done_scripts.may_leave_out(self.directory, earlier, record, self._argv)
        if self.is_left_out:
            self._release_files()
            return
        if self.saved and states and all(each.job != record.job for each in trainings):
            self._check_outputs(earlier, overwritten)
        is_told_later = self.travel is not None and self.travel.has_arrived
        if self.saved and states and self.has_state and not (is_in_memory or is_told_later or launched.own_rank()):
            tell_if_all_absent(self.outputs.journal)
        if self.watches_files:
            self.outputs.before_script()
        if self._held and self.has_state and not self.outputs.script_resumes_itself:
            self._held.hold(files_of_training(earlier, record))

    def _take_over_files(self, earlier: list[Event], states: Iterable[str], *, is_in_memory: bool) -> None:
        """Restores what the command has removed before this script, unless the run has no state to resume from."""
        held = self._held
        if held is None or not held.exists:
            return
        is_protected = all(note.name != UNPROTECTED for note in only(Note, earlier))
        if is_protected and (is_in_memory or finished.has_ended(earlier) or any(map(directory.saved_at, states))):
            held.restore(Journal(earlier, self.record.absolute), self.began_at)
        else:
            held.release()

    def _restoring_outputs(self) -> contextlib.AbstractContextManager[None]:
        """Returns the context in which stored outputs may replace the held files."""
        return self._held.following() if self._held else contextlib.nullcontext()

    def _restore_files(self) -> list[str]:
        """Restores what other programs have removed during the setup code, and returns the files that are lost."""
        if self._held is None or not self._held.exists:
            return []
        return self._held.restore(self.outputs.journal, self.began_at)

    def _insist_on_files(self) -> None:
        lost = self._restore_files()
        if lost and not ACCEPT_DIFFERENCE.read():
            refusal = RunRefused(
                "the command has removed files of the run, and they can't be restored: "
                f"{some([*map(shown_path, lost)], ', ')}. To resume without them, add --accept-difference. To start "
                "again, use --from-scratch"
            )
            self.keep_state()
            abort_job(refusal)
            raise refusal

    def _release_files(self) -> None:
        if self._held:
            self._held.release()
        self._held = None

    def _find_directory(self, name: str, *, discards: bool) -> None:
        """Sets `directory`. If it has a run that this job continues, the record is read from there too."""
        noted = (note.value for note in only(Note, self.record.read()) if note.name == PLACE)
        continued = next((os.path.join(os.path.dirname(name), each) for each in noted), "")
        name = directory.in_store(name, continued)
        found = directory.find(name, self.record, self.sources, discards=discards, continued=continued)
        self.directory = found or name
        if found:
            self.record.places = [found]

    def _inherit(self, events: list[Event], number: int) -> list[Event]:
        """Finds the parent of a run with ``--resume-from``. Returns the events that count as earlier attempts."""
        self.parent, self._from_parent = Parent.noted_in(events), None
        if self.parent is None and (location := os.environ.get(RESUME_FROM)):
            step = int(os.environ[PARENT_STEP]) if PARENT_STEP in os.environ else None
            parent, from_parent = find_parent(location, step, self.identity, self.record)
            if launched.is_below_launcher() and parent.set_number != number:
                return []
            if not launched.own_rank() and directory.is_in_use(parent.run):
                raise RunRefused(f"--resume-from: a job is still training the run in {parent.run}: stop it first")
            self.parent, self._from_parent = parent, from_parent
            self._roots |= with_moved(self._roots, from_parent)
        run = self.record.portable(self.directory)
        return [*self.parent.trainings(run), *(self._from_parent or ())] if self.parent else []

    def _restore_outputs_of(self, parent: Parent) -> None:
        if COPY_OUTPUTS.read() is not False:
            try:
                moment = len(parent.loops) - 1, parent.step
                with self.record.locked():
                    restored = restore_outputs_of(parent.run, moment, self.record.roots["."])
                if self.travel and restored:
                    self.travel.adopt(self.directory, restored)
            except OSError as error:
                raise abort_after(error, f"the files of the parent can't be restored: {error}") from None

    def record_parent(self) -> None:
        """Adds the parent to the record, so that a later job needs none of its files but the checkpoint."""
        if self._from_parent is not None:
            self.record.append(self._from_parent)
            self.note(PARENT, msgspec.to_builtins(self.parent))
            self._from_parent = None

    def _restore_directory(self, path: str) -> None:
        if not (self.travel and self.travel.waits_for(path)):
            return
        try:
            with self._restoring_outputs():
                self.travel.before_write(path)
        except (RestartAbort, StoreError) as error:
            _abort(error)

    def _check_outputs(self, earlier: list[Event], of_command: set[str]) -> None:
        last_event = max(event.at for event in earlier if event.job != self.record.job)
        saved_at = directory.saved_at(self.record.absolute(self.saved[-1].directory))
        refuse_rewritten(self.outputs, max(last_event, saved_at), of_command)

    def _prepare_replay(self, earlier: list[Event], *, is_in_memory: bool) -> None:
        self.is_left_to_script = any(note.name == OWN_RESUME for note in only(Note, earlier))
        if self.is_left_to_script:
            # The script runs as under torchrun, so nothing is hidden from it, and no file is taken back.
            earlier = [note for note in only(Note, earlier) if note.name == UNPROTECTED]
        trainings = only(TrainingStarted, earlier)
        self.notes = {note.name: note.value for note in only(Note, earlier)}
        # A new host gets the snapshots of the others.
        is_in_memory |= has_peers() and any(each.job == self.record.job for each in trainings)
        self.saved, self.has_state, resumes_itself = expect_resume(
            earlier,
            self.record,
            has_state_elsewhere=is_in_memory or self.parent is not None,
            is_protected=not self.notes.get(UNPROTECTED),
            has_lost_files=self._has_lost_files,
        )
        if self.notes.get(UNPROTECTED) and not trainings:
            self.record.rank = launched.own_rank()
            self._restart = UnprotectedRestart(self.record, earlier)
            earlier = []
        self.is_repeated = bool(earlier)
        self.position = ScriptPosition(RunPhase.REPEATED_SETUP if earlier else RunPhase.FIRST_SETUP)
        self.outputs = Outputs(self.record, earlier, self.position, self.parent, script_resumes_itself=resumes_itself)
        self.outputs.hidden.on_ranks_resumed = self._follow_ranks
        known = [each.fingerprint for each in (*(self.parent.loops if self.parent else ()), *trainings)]
        self.edits = Edits([*filter(None, known)], self.sources, self.outputs.journal)
        self.outputs.hidden.show(set(map(self.record.absolute, self.notes.get(NAMED, ()))))
        self.outputs.own_names.update(map(os.path.basename, self._restart.saves))
        self.inputs.expect(name for each in filter(None, known[-1:]) for name in each.inputs)

    def follow_fork(self) -> None:
        """Makes this process the run's owner. Call it in a forked child that takes over the script's role."""
        self.pid = os.getpid()
        self.outputs.links = {}
        self.may_start_ranks = False

    def add_source(self, path: str, content: bytes) -> None:
        """Notes a source or configuration file for the fingerprint."""
        if launched.TEMPORARY_SCRIPT.fullmatch(os.path.basename(path)):
            return
        self.sources.add(self.record.portable(os.path.abspath(path)).removeprefix("./"), content)
        if self.position.phase in REPLAY:
            self.outputs.hidden.show(self.edits.after_source())

    def note_input(self, given: object) -> None:
        """Notes that the script opens ``given`` for reading. Outside of a training loop, that may be its data."""
        if isinstance(given, str | os.PathLike) and self.position.phase not in IN_LOOP:
            self.inputs.add(os.fsdecode(given))

    def before_read(self, path: str) -> None:
        """Notes that setup code is about to open ``path``, which is not hidden if the script is told to load it."""
        if path in self._restart.saves and path not in self.outputs.written:
            self._restart.note_resume()
        if self.position.phase is RunPhase.REPEATED_SETUP:
            self.outputs.hidden.show(self.edits.before_open(path))

    def show_missed_checkpoints(self) -> None:
        """Lets later attempts see the checkpoints that the setup code has looked for before it failed."""
        if self.position.phase is RunPhase.REPEATED_SETUP:
            missed = self.outputs.hidden.missed_checkpoints(stage_of_loop(0))
            folders = {folder for path in missed for folder in ancestors(path) if folder in self.outputs.journal.first}
            beside = (path for path in self.outputs.journal.first if os.path.dirname(path) in folders)
            if missed:
                shown = map(self.record.portable, (*missed, *folders, *beside))
                self.note(NAMED, sorted({*self.notes.get(NAMED, ()), *shown}))

    def offer(self, store: Any, ranks: int) -> None:
        """Publishes the saved training loops to a new process group's store, because a new host may know of none."""
        self.find_place()
        known_loops.publish(store, self.saved, ranks)
        self._store = store

    def agree(self) -> None:
        """Adopts the saved training loops published by `offer`, so that all ranks resume in the same loops.

        It also restores the run's files, before any rank looks for its state.
        """
        self._insist_on_files()
        if store := self._store:
            self._store = None
            self.saved = known_loops.agreed(store, self.saved)

    @property
    def saved_loops(self) -> list[tuple[str, int]]:
        """``TrainingStarted.loop`` of the saved custom loops."""
        return [each.loop for each in self.saved if each.loop[0]]

    # --- the trainings -------------------------------------------------------------------------------------

    def step_of_files(self, training: int) -> int | None:
        """Returns the last step of a training loop for which this host has the files; None if it has those of all."""
        if self._has_lost_files:
            return 0
        return self.travel.step_of_files(training) if self.travel else None

    def note(self, name: str, value: Any = True) -> None:
        """Records a named value for later attempts, unless it is unchanged."""
        if self.is_in_script and self.notes.get(name) != value:
            self.notes[name] = value
            self.record.add(Note(name, value))

    def add_training(self, training: TrainingStarted, directory: str) -> None:
        """Adds a training loop that this process has reached. ``directory`` is the run's directory on rank 0."""
        self.directory = directory
        self._release_files()
        if not self.trainings and (self.ending.is_kept or urls.is_url(directory)):
            self.record.add(Note(PLACE, os.path.basename(directory)), uploads=False)
        if FROM_SCRATCH in os.environ and BEGUN_ANEW not in self.notes and not self.saved:
            self.note(BEGUN_ANEW, os.environ[FROM_SCRATCH])
        self.trainings.append(training)
        if len(self.trainings) == 1:
            self.on_first_training()

    def cancel_at_exit(self, cancel_save: Callable[[], None]) -> None:
        """Has the background write of the latest training loop cancelled before the finished run is removed."""
        self._cancel_save = cancel_save

    def note_dead_end(self, step: int) -> None:
        """Records that no other run can continue from the final state of the latest training loop, of ``step``."""
        self.note(f"{DEAD_END} {self.trainings[-1].number}", step)

    def note_trainers(self, *, have_ended: bool) -> None:
        """Records whether all trainers of this process have reached their last step."""
        self._has_running_trainer = not have_ended

    # --- the events that change the phase ------------------------------------------------------------------

    def begin_training(self, *, is_custom_loop: bool = False) -> None:
        """Switches from setup to training. Call it before a loop's first update, or before it looks for its state."""
        self.is_in_custom_loop = is_custom_loop
        for name, path in calling_packages().items():
            self.sources.add_installed(name, path)
        self.note(UPDATED)
        self._report(RunEvent.LOOP_BEGUN)
        self.outputs.enter_stage()
        if not self.saved or self.position.phase not in REPLAY:
            self.start_over()

    def end_training(self) -> None:
        """Switches to the code after a training loop. Call it however the loop exits."""
        self.is_in_custom_loop = False
        self._report(RunEvent.LOOP_ENDED if self.trainings else RunEvent.FIRST_LOOP_DROPPED)
        if self.trainings and self.is_in_script:
            self.outputs.end_loop()
        self.outputs.enter_stage()

    def begin_rerun(self, saved: Metadata) -> None:
        """Protects the outputs from code that is about to run again, with later weights than the first time."""
        if self.position.phase not in RERUN:
            self.outputs.begin_rerun(saved)
        self._report(RunEvent.CODE_RERUNS)

    def repeat_steps(self, saved: Metadata) -> None:
        """Lets a loop before the interrupted one run from the state ``saved`` to its end."""
        self._report(RunEvent.EARLIER_LOOP_RESTORED)
        self.outputs.repeat_steps(saved, is_custom_loop=self.is_in_custom_loop)

    def resume(self, saved: Metadata, number: int, step: int, *, is_of_parent: bool) -> None:
        """Ends the replay, and takes the files back to ``saved``, the state of ``step`` in the loop ``number``."""
        self._report(RunEvent.REPLAY_ENDED)
        if self.travel and not is_of_parent:
            self.travel.resume((number, step), saved, self.outputs)
        if is_of_parent:
            self.inherited, saved = inherit(self.outputs, self.record, saved)
        self.outputs.resume(saved, step, is_of_parent=is_of_parent)

    def start_over(self, *, is_protected: bool = True) -> None:
        """Begins a training loop without a state, which ends the replay if there is one."""
        if self.position.phase in REPLAY:
            self._report(RunEvent.REPLAY_ENDED)
            self.outputs.start_over(is_protected=is_protected, is_custom_loop=self.is_in_custom_loop)
        elif self.is_repeated:
            self.outputs.hide_files_of_steps(is_custom_loop=self.is_in_custom_loop)

    def leave_unprotected(self, *, may_still_resume: bool = False) -> None:
        """Records that the script trains without the snapshots of ``--auto-resume``.

        Raises:
            RunRefused: this is a restart, and the script has not loaded a checkpoint of its own.
        """
        self._restore_files()
        if not may_still_resume:
            self._release_files()
            self._restart.check()
        if not self.notes.get(UNPROTECTED) and len(self.trainings) >= len(self.saved) and not is_job_interrupted():
            self.note(UNPROTECTED)
            self.start_over(is_protected=False)

    def leave_to_script(self) -> None:
        """Records that the run falls back to the script's own resume, from the next attempt on."""
        self.note(UNPROTECTED)
        self.note(OWN_RESUME)
        self.record.wait_for_uploads()

    def _follow_ranks(self) -> None:
        self._held = None
        self._report(RunEvent.REPLAY_ENDED)
        self.outputs.end_replay()

    def _report(self, event: RunEvent) -> None:
        was_rerun = self.position.phase in RERUN
        self.position.advance(event, len(self.trainings))
        if was_rerun and self.position.phase not in RERUN:
            self.outputs.end_rerun()

    # --- the end -------------------------------------------------------------------------------------------

    @property
    def is_unfinished(self) -> bool:
        """Whether the saved state must be kept when this process exits."""
        return self._keeps_state or self._has_running_trainer

    def keep_state(self) -> None:
        """Records that the script has failed or was interrupted, so that the run is not finished."""
        self._keeps_state = True

    def exit_code(self) -> int:
        """Returns the exit code for a script that ended without an error. It is 0 only if the run has finished."""
        if not self.is_in_script or not (self.saved or self.trainings):
            return 0
        number = signal.SIGTERM if preemption.has_sigterm() else script_handlers.stop_request()
        if number == signal.SIGTERM:
            self._keeps_state = True
            return preemption.EXIT_CODE
        if number:
            why = f"the script has stopped after {signal.Signals(number).name}. The same command resumes the run"
        elif has_quit_debugger():
            why = f"{QUIT_REASON}. The same command resumes the run"
        elif self._has_missed_state():
            why = (
                "the script has ended before it reached the saved step. Its output may say why. "
                f"The state stays in {self.directory}: use --from-scratch to start again"
            )
        else:
            return 0
        self._keeps_state = True
        if not is_job_interrupted():
            abort_job(RestartAbort(f"the run has not finished: {why}"))
        return ABORT_EXIT_CODE

    def _has_missed_state(self) -> bool:
        if not self.saved or not self.has_state or self.notes.get(UNPROTECTED) or present_notes(self.record, RESUMED):
            return False
        # A shell script may also call this program for another purpose.
        is_same = self.trainings or self.saved[-1].command == self.command or not launched.is_below_launcher()
        return bool(is_same) and self.position.phase in REPLAY

    def note_own_exit(self) -> None:
        """Records that this process was not killed, if ``leaks`` wants to know that, and completes the record."""
        # The script may have failed in its setup code. What the user removes before the next job must stay away.
        if self.is_in_script and self.is_unfinished and not launched.own_rank() and not self._restore_files():
            self._release_files()
        if self.notes.get(KILLS):
            self.note(KILLS, value=False)
        if self.is_in_script and preemption.has_sigterm():
            # The step after the last save may have created files, which the next job has to hide.
            self.record.wait_for_uploads()

    @property
    def has_finished(self) -> bool:
        """Whether the script, which is ending, has completed its run."""
        is_stopped = self.is_in_custom_loop or preemption.has_sigterm() or is_job_interrupted()
        return self.is_in_script and not self.is_unfinished and not is_stopped

    def end_script(self) -> None:
        """Writes the final state of a run that stays. Call it before Python exits, when no thread can be started."""
        if self.has_finished and self.trainings and self.ending.is_kept:
            self._end_writes()
            self.ending.write_final_state()

    def _end_writes(self) -> None:
        """Cancels a periodic checkpoint, and waits for the final ones. Then only the main thread sends outputs."""
        if self.trainings:
            self._cancel_save()
            self.ending.wait_for_writes()
        if self.travel:
            self.travel.has_ended = True

    def finish(self) -> None:
        """Completes a run whose script has ended without an error. Its state stays until the job has succeeded."""
        if not self.has_finished:
            return
        self._keeps_state = True
        self.watches_files = False
        self._end_writes()
        finishing = self._finishing()
        links = finishing.name_links(self._argv)
        if self.trainings:
            self.outputs.provisional.end()
            self.outputs.finish(is_last_rank=False)
            finishing.end_rank(self.trainings, links, may_start_ranks=self.may_start_ranks)
            return
        self.remove_links(links)
        if self.is_left_to_script and not launched.own_rank():
            # Its states are unused, and without them the same command is protected again.
            finishing.close_as_recorded(is_kept=False)

    def follow_spawned(self) -> bool:
        """Finds the directory of the ranks that this script has started. Returns whether they have reached its end."""
        own = [each for each in self.record.read(only_host=True) if each.program == self.record.program]
        if not self.may_start_ranks or not finished.has_ended(own):
            return False
        if not self.record.places:
            self._find_directory(self.directory, discards=False)
        return bool(self.record.places)

    def skip(self) -> None:
        """Leaves out a run that `is_left_out`. It is closed if this job succeeds."""
        self._keeps_state = True
        self._finishing().close_as_recorded(is_kept=self.ending.is_kept)

    def _finishing(self) -> Finishing:
        return Finishing(self.directory, self.record, self.outputs, self.travel, self.ending, self._memory)

    def remove_links(self, links: Iterable[str]) -> None:
        """Removes Seamark's symlinks, and the directories that the script created only to hold them."""
        remove_links(self.record, links)


_current: ScriptRun | None = None


def _abort(error: RestartAbort | StoreError) -> NoReturn:
    abort = error if isinstance(error, RestartAbort) else abort_after(error, str(error))
    abort_job(abort)
    raise abort from None


def _check_no_state_in(run: str) -> None:
    """Raises `DamagedRecord` if a run whose record lists no training loop has the state of one."""
    if directory.saved_at(run) and any(name.endswith("-1") for name in any_store(run).listing().folders):
        raise DamagedRecord(run, "it lists no training loop, but there is a saved state")


def current_run() -> ScriptRun | None:
    """Returns the run of this process, or None without ``--auto-resume`` and before the script starts."""
    return _current


def open_run(command: Sequence[str]) -> ScriptRun:
    """Opens the run of ``command``. A process that then runs another script, as ``verify`` does, calls it again."""
    global _current
    if _current is None:
        _current = run = ScriptRun()
        # Registered first, it runs after the functions with which the script's loggers close their files.
        atexit.register(lambda: None if hasattr(sys, "last_value") else run.finish())
        atexit.register(run.note_own_exit)
    _current.open(command)
    return _current
