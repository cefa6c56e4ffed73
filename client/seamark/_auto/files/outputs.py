"""Records the script's file writes, and takes its files back to a snapshot."""

from __future__ import annotations

import contextlib
import math
import os
import re
import socket
import tempfile
import time
import weakref
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from seamark._auto.files import spelling
from seamark._auto.files.aside import Aside
from seamark._auto.files.hiding import HiddenOutputs
from seamark._auto.files.journal import CLOCK_SLACK, Journal, ancestors, is_tiny
from seamark._auto.files.log_rewind import LogRewind
from seamark._auto.files.logger_steps import LoggerSteps
from seamark._auto.files.logs import Logs
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.files.provisional import ProvisionalFiles
from seamark._auto.files.read_backs import ReadBacks
from seamark._auto.files.rerun import Rerun
from seamark._auto.files.rotation import Rotation
from seamark._auto.files.series import Series
from seamark._auto.files.versions import FirstReads, Seals
from seamark._auto.files.write_log import Sighting, WriteLog
from seamark._auto.files.writers.of_process import Writers
from seamark._auto.phases import IN_LOOP, REPEATED_CODE, REPLAY, RERUN, RunPhase, ScriptPosition
from seamark._auto.record import names
from seamark._auto.record.events import Event, Kind, Marked, Note, RunRecord, Writing, Wrote, only
from seamark._auto.record.parent import Parent
from seamark._base import script_files
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import is_called_by_script
from seamark._worker.connection.notices import log_only, some, tell_user
from seamark._worker.user_stops import is_job_interrupted

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

MOST_PATHS, MOST_IN_DIRECTORY = 2_000, 200
"""The limits on recorded paths.

``MOST_PATHS`` applies per kind, separately to training and setup. ``MOST_IN_DIRECTORY`` applies per directory, to setup
only.
"""
AFTER_LOOP = "logs after loop"
"""Begins the name of the `Note` with a rank's ``Metadata.logs`` and ``Metadata.logger_steps`` at the end of a loop."""
LONGEST_EXIT = 60.0
"""For how many seconds after its last snapshot a stopped job may still write."""


class Outputs:
    """The files that this process writes, and those of the earlier attempts. All paths are as `spelling` has them.

    Args:
        earlier: the events of the earlier attempts.
        position: where the process is in its script. The run changes it, and then calls the method for that event.
        parent: the run from which this one has started, if any.
        script_resumes_itself: whether the script needs its own checkpoint, so that it must see its outputs.

    Attributes:
        written: the stage in which this process has last written each path.
        own_names: the base names of the paths that the run has written, for fast checks.
        links: maps each new name that this process has symlinked to the earlier path.
        own_checkpoints: the run's outputs that the repeated code has loaded as checkpoints.
        before_write: is told each path that the script is about to make or write.
        write_log: gets the paths that this process writes, if the outputs may travel.
    """

    def __init__(
        self,
        record: RunRecord,
        earlier: list[Event],
        position: ScriptPosition,
        parent: Parent | None = None,
        *,
        script_resumes_itself: bool = False,
    ) -> None:
        self._record = record
        self.position = position
        self.script_resumes_itself = script_resumes_itself
        self.started_at = time.time()
        spelling.learn_from(earlier, record)
        self.journal = journal = Journal(earlier, record.absolute)
        self.hidden = HiddenOutputs(record, journal, position, self.is_fresh)
        self.aside = Aside(record)
        self.parent_files = ParentFiles(record, earlier, parent.at, parent.job) if parent else ParentFiles(record, [])
        self.aside.before_change = self.parent_files.before_write
        self.aside.after_new_file = lambda path: self.write_log.add("wrote", path)
        self.write_log = WriteLog()
        self.series = Series(record, earlier, journal)
        self.logs = Logs(
            record, journal, position, self.aside, self.parent_files, lambda path: self.add(path, "text", is_new=False)
        )
        self.log_rewind = LogRewind(self.logs, record, journal, self.aside, self.parent_files)
        self.read_backs = ReadBacks(record, journal, position, self.aside)
        refuse = self.read_backs.refuse_resume
        self.writers = Writers(record, earlier, journal, position, self.aside, self.logs.has, refuse)
        self.provisional = ProvisionalFiles(record, lambda path: self.logs.has(path) or journal.is_log(path))
        self.provisional.after_take_back = self.writers.streams.put_back_earlier_parts
        self.logger_steps = LoggerSteps()
        self.seals = Seals(record)
        self.first_reads = FirstReads(record)
        self.rerun = Rerun(0.0)
        self.written: dict[str, int] = {}
        self.own_names = set(map(os.path.basename, journal.first))
        self.links: dict[str, str] = {}
        self.own_checkpoints: list[str] = []
        self.before_write: Callable[[str], object] = bool
        self._removals = {note.value for note in only(Note, earlier) if note.name == "removed"}
        self._after_loops = {note.name: note for note in only(Note, earlier) if note.name.startswith(AFTER_LOOP)}
        self.skipped_points: list[Callable[[], object]] = []
        """Each logs a point of the repeated code since the last loop, in case the next one begins without a state."""
        self._rotation = Rotation(record, earlier, journal, self.written)
        self._removed: set[str] = set()
        self._noted: set[object] = set()
        self._counts = Counter[object]((each.kind, each.is_of_loop) for each in journal.first.values())
        self._diverted: list[tuple[str, IO[bytes], weakref.ref[Any]]] = []
        self._existing = [path for path in journal.first if journal.is_changed_after(path, 0) and os.path.isfile(path)]
        self._first_times: dict[str, float] = {}
        """The modification times that the run's files had when this job began."""
        if all(each.job != record.job for each in earlier):
            for path in {*self._existing, *(record.absolute(each.path) for each in only(Writing, earlier))}:
                with contextlib.suppress(OSError):
                    self._first_times[path] = os.path.getmtime(path)
        for path, each in journal.first.items():
            if each.kind == "checkpoint" and each.is_of_loop:
                script_files.note_checkpoint(path)
        self.enter_stage()

    # --- the run's events ----------------------------------------------------------------------------------

    def before_script(self) -> None:
        """Protects the earlier outputs that the hooks can't protect. Call it before the script runs again."""
        if not self.script_resumes_itself:
            self.writers.before_script()

    def enter_stage(self) -> None:
        """Updates which outputs are hidden. Call it when a training loop has begun or ended."""
        self.hidden.clear()
        if self.position.phase in IN_LOOP:
            self.writers.begin_loop()
            self.logs.note_writes()
        elif self.position.phase in REPEATED_CODE and not self.script_resumes_itself:
            self.hidden.hide(self.journal.outputs(self.position.stage))

    def begin_rerun(self, saved: Metadata) -> None:
        """Prepares for code before the saved position that runs again, such as the top of an epoch."""
        snapshot_at = saved.get("taken_at", math.inf)
        if not self.script_resumes_itself:
            self.writers.before_rerun(saved, snapshot_at)
        self.rerun = Rerun(snapshot_at)

    def end_rerun(self) -> None:
        """Reports the files that have got another content since `begin_rerun` than the first time."""
        self.rerun.end(self.journal, {os.getcwd(), *self.hidden.made_again})

    def repeat_steps(self, saved: Metadata, *, is_custom_loop: bool) -> None:
        """Prepares for the steps after the snapshot ``saved`` of a loop that has ended before the failure."""
        self.writers.after_earlier_loop(saved)
        self.logger_steps.restore(saved.get("logger_steps", {}), saved.get("logger_curves", {}))
        self._rotation.skip_steps(saved.get("written_again", {}))
        if saved:
            self._hide_later_files(saved, saved.get("taken_at", 0.0), is_custom_loop=is_custom_loop)
        else:
            self.hide_files_of_steps(is_custom_loop=is_custom_loop)

    def end_loop(self) -> None:
        """Records where the logs are after a training loop, or recalls that. The next loop may have to begin there."""
        name = f"{AFTER_LOOP} {self.position.stage // 2} of rank {self._record.rank}"
        if name in self._noted:
            return
        self._noted.add(name)
        if self.position.phase in REPLAY:
            note = self._after_loops.get(name) or Note(name, ({}, {}))
            sizes, steps = note.value
            self.skipped_points = []
            # The record has times in milliseconds.
            self.log_rewind.pass_loop(sizes, note.at + 0.001)
            self.logger_steps.following.update(steps)
            return
        sizes = self.logs.sizes()
        if sizes or self.logger_steps.following:
            self._record.add(Note(name, (sizes, self.logger_steps.following)))

    def at_snapshot(self) -> Metadata:
        """Flushes the logs, and returns what a resume from this moment needs to continue the script's files."""
        sizes = self.logs.sizes()
        self.seals.renew()
        saved: Metadata = {**self.writers.at_snapshot(), "logs": sizes, "log_ends": self.logs.ends()}
        saved.update(self.read_backs.at_snapshot())
        if later := self.hidden.paths.difference(self.hidden.markers):
            saved["later_files"] = sorted(map(self._record.portable, later))
        if latest := self.series.latest():
            saved["latest_files"] = latest
        if self.position.phase in REPLAY:
            saved["written_again"] = self._rotation.at_snapshot(self.position.stage)
        if self.logger_steps.following:
            saved["logger_steps"] = dict(self.logger_steps.following)
        if curves := self.logger_steps.packed_curves():
            saved["logger_curves"] = curves
        return saved

    def undo(self) -> None:
        """Takes back what this attempt's setup code has done to the files, which belong to another run."""
        self.log_rewind.undo()
        self.writers.undo()

    def finish(self, *, is_last_rank: bool) -> None:
        """Settles the files of a finished run. Each rank calls it, and the last one once more."""
        self.logs.finish()
        self.writers.streams.note_closed()
        self.writers.finish()
        self.aside.settle(is_end=True, of_all_ranks=is_last_rank)

    def note_stop(self, stopped_at: float) -> None:
        """Notes that the last job has ended right after its snapshot, so that any later change is another's."""
        times = self._first_times.items()
        self.aside.changed_by_others = {path for path, at in times if at > stopped_at + LONGEST_EXIT}
        self.read_backs.last_write_at = min(self.read_backs.last_write_at, stopped_at + LONGEST_EXIT)

    def resume(self, saved: Metadata, step: int, *, is_of_parent: bool = False) -> None:
        """Takes the files back to the snapshot ``saved``. Call it when the replay has ended with a state."""
        snapshot_at = saved.get("taken_at", 0.0)
        own = (path for path in self._existing if self.journal.first[path].rank == self._record.rank)
        # Another rank may have resumed sooner, and removed its own files.
        missing = {path for path in own if not os.path.lexists(path)} - self._removed
        if lost := sorted(missing - self.aside.waiting(missing).keys()):
            tell_user(
                f"{some(lost, ', ')} disappeared while the setup code ran again on resume: Seamark can't intercept "
                "external commands such as rm"
            )
        self.aside.step = step
        if not is_of_parent:
            self.log_rewind.give_back(saved.get("logs", {}), saved.get("log_ends", {}), snapshot_at)
        self.aside.settle(is_end=False)
        self.end_replay()
        self._rotation.remove_again(snapshot_at, self.position.stage)
        later = self.series.recall_later(snapshot_at or math.inf, saved.get("latest_files", ()))
        self.own_names.update(map(os.path.basename, later))
        self.log_rewind.resume(saved.get("logs", {}), saved.get("log_ends", {}), snapshot_at, is_of_parent=is_of_parent)
        of_run: Metadata = {} if is_of_parent else saved
        self.logger_steps.restore(of_run.get("logger_steps", {}), of_run.get("logger_curves", {}))
        self.writers.resume(of_run, snapshot_at)
        self.read_backs.resume(saved)
        self._hide_later_files(saved, snapshot_at or math.inf, is_custom_loop="levels" in saved)

    def _hide_later_files(self, saved: Metadata, snapshot_at: float, *, is_custom_loop: bool) -> None:
        """Hides the files of the steps that are repeated now, until these write them again.

        A possible marker of the failure is only left out of listings, because scripts look for it by name.
        """
        first = self.journal.first
        later = self.journal.made_after(snapshot_at, self._record.rank, with_markers=True)
        carried = first.keys() & map(self._record.absolute, saved.get("later_files", ()))
        markers = set(filter(os.path.lexists, later - self.journal.made_after(snapshot_at, self._record.rank)))
        markers.update(filter(is_tiny, carried))
        if not snapshot_at:
            # The loop begins again, so only the files of the code before it stay visible.
            later = {path for path in later if first[path].stage >= self.position.stage}
        if not is_custom_loop:
            # A trainer decides by itself which of its checkpoints and tables it writes again.
            of_trainer = {path for path in later if _may_be_of_trainer(first[path])}
            later = {path for path in later if of_trainer.isdisjoint((path, *ancestors(path)))}
        self.hidden.hide(later | carried, markers)

    def start_over(self, *, is_protected: bool, is_custom_loop: bool) -> None:
        """Resets the logs. Call it when the replay has ended without a state, or in an unprotected loop."""
        points = self.skipped_points
        self.end_replay()
        is_from_start = not self.script_resumes_itself and (is_protected or self.journal.has_updated)
        self.writers.start_over()
        if is_from_start and not self.own_checkpoints:
            self.read_backs.start_over()
        self.log_rewind.start_over(is_from_start=is_from_start)
        self.logger_steps.are_restored = is_from_start and is_protected and not self.own_checkpoints
        for log_point in points if is_from_start else ():
            with contextlib.suppress(OSError):
                log_point()
        if is_protected:
            self.hide_files_of_steps(is_custom_loop=is_custom_loop)
        if self.own_checkpoints:
            tell_user(
                f"Seamark has no state of this run, and the script has loaded {self.own_checkpoints[0]}. Unless "
                "that is complete, with the RNG state, the result differs from that of an undisturbed run"
            )

    def hide_files_of_steps(self, *, is_custom_loop: bool) -> None:
        """Hides what earlier attempts have written from the present loop on, which begins at its first step."""
        if not self.script_resumes_itself:
            self._hide_later_files({}, 0.0, is_custom_loop=is_custom_loop)

    def end_replay(self) -> None:
        """Makes all outputs visible. A diverted file that is still open replaces the real one."""
        self._existing, self.skipped_points = [], []
        self.hidden.clear()
        while self._diverted:
            path, scratch, weak = self._diverted.pop()
            with scratch, contextlib.suppress(OSError):
                if (file := weak()) and not file.closed:
                    file.flush()
                    scratch.seek(0)
                    self.aside.keep(path, Path(path), is_waiting=True)
                    kept = self.aside.put_beside(self.aside.waiting([path])[path])
                    with open(path, "w+b", buffering=0) as real:
                        real.write(scratch.read())
                        os.dup2(real.fileno(), file.fileno(), inheritable=False)
                    tell_user(
                        f"the script has reopened {path} for writing on resume and keeps it open. Its earlier "
                        f"content is kept as {kept}"
                    )

    # --- what the hooks ask --------------------------------------------------------------------------------

    def is_own(self, path: str) -> bool:
        """Whether the run has written a path."""
        return path in self.written or path in self.journal.first

    def is_fresh(self, path: str) -> bool:
        """Whether a path was written since this process has started."""
        return path in self.written or os.lstat(path).st_mtime >= self.started_at

    def is_link(self, path: str) -> bool:
        """Whether ``path`` is a symlink that Seamark created instead of the script's file or directory."""
        return path in self.links or (path in self.journal.first and self.journal.first[path].kind == "link")

    def lasting_target(self, link: str, target: str) -> str:
        """Returns the ``target`` of the script's symlink, without a detour through a name that goes at the end."""
        folder = os.path.dirname(link)
        path = os.path.normpath(os.path.join(folder, target))
        if not any(map(self.is_link, (path, *ancestors(path)))):
            return target
        first = spelling.spelled(path)
        return first if os.path.isabs(target) else os.path.relpath(first, folder)

    def first_names(self) -> dict[str, str]:
        """Maps the new names that the ranks have given to earlier outputs to the first names."""
        events = only(Wrote, self._record.read()) if self.journal.first else []
        links = (self._record.absolute(each.path) for each in events if each.kind == "link")
        return {link: spelling.spelled(link) for link in links if os.path.islink(link)}

    def is_rotated_away(self, path: str) -> bool:
        """Whether a path is missing, and of a series that an earlier attempt has removed, not this process."""
        if path in self._removed or os.path.lexists(path):
            return False
        return names.pattern_of(self._record.portable(path)) in self._removals

    # --- the actions ---------------------------------------------------------------------------------------

    def first_version(self, path: str, *, is_checkpoint: bool = False) -> str:
        """Returns the copy of ``path`` that this stage has read the first time, or an empty string if there is none."""
        # After Ctrl-C the loop has not finished, and the resumed run must read the version that it writes later.
        if is_job_interrupted():
            return ""
        return self.first_reads.before_read(path, self.position, is_checkpoint=is_checkpoint)

    def divert(self, path: str, open_file: Any) -> Any:
        """Opens a temporary file in the place of a protected one. ``open_file`` takes an opener."""
        self._diverted = [each for each in self._diverted if each[2]() or each[1].close()]
        scratch = tempfile.TemporaryFile(buffering=0, dir=os.path.dirname(path))  # noqa: SIM115
        file = open_file(lambda *_: os.dup(scratch.fileno()))
        self._diverted.append((path, scratch, weakref.ref(file)))
        return file

    def link_to_first_attempts_output(self, path: str, kind: Kind) -> bool:
        """Symlinks ``path`` to the output that the first attempt created under another name. Returns whether it did."""
        first = self.journal.first_name(self._event(path, kind, is_new=True), self.hidden.made_again)
        if first and kind == "directory" and self.journal.trainings:
            # The restored variables may name it, also on a new host.
            os.makedirs(first, exist_ok=True)
        # A host that lacks a file makes it under its first name too, which is the one that later attempts look for.
        is_made_again = bool(self.journal.trainings) and os.path.isdir(os.path.dirname(first))
        return (is_made_again or os.path.exists(first)) and self.link(path, first)

    def link(self, path: str, first: str) -> bool:
        """Creates ``path`` as a symlink to the earlier output ``first``, and returns whether that succeeded."""
        try:
            os.symlink(os.path.relpath(first, os.path.dirname(path)), path)
        except (FileExistsError, FileNotFoundError):
            return False
        except OSError as error:
            tell_user(
                f"the run's earlier output is in {first}, and its new output in {path}, because no symlink could be "
                f"created ({error.strerror})"
            )
            return False
        self.links[path] = first
        self._record.add(self._event(path, "link", is_new=True))
        self.make_again(first)
        log_only(f"the run keeps its output in {shown_path(first)}. Until the run ends, {shown_path(path)} links to it")
        return True

    # --- what the script has done --------------------------------------------------------------------------

    def before_making_folder(self, path: str) -> None:
        """Notes that the script is about to create the folder ``path``."""
        self.prepare_write(path)
        if self.is_link(path):
            self.prepare_write(spelling.spelled(path))
        elif not self.is_own(path) and os.path.isdir(path) and not self.is_fresh(path):
            self.series.recall_folder(path)

    def make_again(self, path: str) -> None:
        """Notes that the script is about to create or write ``path``, which is then visible."""
        self.prepare_write(path)
        self.hidden.make_again(path)

    def prepare_write(self, path: str) -> None:
        """Restores what the run has stored at ``path``, and keeps what its parent has there."""
        self.before_write(path)
        self.parent_files.before_write(path)
        self.provisional.before_write(path)

    def before_load(self, path: str) -> None:
        """Records that repeated code loads a checkpoint from a later stage. After the first setup, it also warns."""
        stage = self.position.stage
        if self.hidden.has(path) or self.position.phase not in REPLAY or not self.journal.is_changed_after(path, stage):
            return
        self.own_checkpoints.append(path)
        if stage:
            tell_user(
                f"code that runs again on resume has loaded {path}, which a later training loop has overwritten, so "
                "its result may differ from that of an undisturbed run: give each training loop its own file"
            )

    def before_step_reads(self, path: str) -> None:
        """Notes that a step reads a file of the run. If it would get a later step's content, the attempt ends."""
        self.writers.before_step_reads(path)
        first = self.journal.first.get(path)
        # Other ranks take their snapshots at other times, and other jobs may write a table too.
        if first and (
            first.rank != self._record.rank or (first.kind == "text" and self.writers.updates.is_shared(path))
        ):
            return
        self.read_backs.before_read(path, is_written_by_loop=self.written.get(path) == self.position.stage)

    def add(self, path: str, kind: Kind, *, is_new: bool, is_renamed: bool = False) -> None:
        """Records a write."""
        phase = self.position.phase
        stage = self.position.stage
        self.writers.after_write(path, kind, is_new=is_new)
        if phase is RunPhase.AFTER_LOOP:
            self.writers.streams.note_closed()
        if kind == "checkpoint" and phase in IN_LOOP:
            script_files.note_checkpoint(path)
        if kind == "checkpoint" or (kind == "text" and (not stage or self.is_own(path))):
            self.seals.before_write(path)
        if phase in RERUN and kind in ("binary", "checkpoint"):
            self.rerun.written.append(path)
        is_repeated = phase in REPLAY and not is_new and self.journal.is_changed_after(path, stage)
        if self.written.get(path) == stage or is_repeated:
            return
        if not self.is_own(path) and not self._count(path, kind):
            if is_new and phase in IN_LOOP:
                self.series.add(path, kind, stage)
            return
        self.written[path] = stage
        self.own_names.add(os.path.basename(path))
        if path not in self.journal.first or (stage and not self.journal.is_changed_after(path, stage - 1)):
            event = self._event(path, kind, is_new=is_new and path not in self._removed)
            event.is_renamed = is_renamed
            self._record.add(event)

    def note_sighting(self, path: str, sighting: Sighting = "wrote") -> None:
        """Adds a path to the write log. The setup code's own files are left to the record, which limits them."""
        if self.position.stage or sighting in ("opened", "linked"):
            self.write_log.add(sighting, path)
        elif sighting == "made" and path in self.written:
            self.write_log.add("made in setup", path)

    def note_native_write(self, path: str) -> None:
        """Notes that compiled code creates or rewrites a file. That makes a folder of the run an output."""
        stage = self.position.stage
        self.note_sighting(path, "wrote" if stage else "opened")
        if stage and self.is_own(folder := os.path.dirname(path)):
            self.add(folder, "directory", is_new=False)

    def _count(self, path: str, kind: Kind) -> bool:
        """Counts a new path, and returns True, unless the record has reached one of its limits."""
        is_in_loop = self.position.phase in IN_LOOP
        directory = os.path.dirname(path)
        if self._counts[kind, is_in_loop] >= MOST_PATHS:
            return False
        if not is_in_loop and self._counts[directory] >= MOST_IN_DIRECTORY:
            return False
        self._counts.update([(kind, is_in_loop), directory])
        return True

    def add_input(self, path: str) -> None:
        """Marks a file that the setup code wrote and now reads as an input, such as a download or a cache."""
        is_of_setup = self.position.phase not in IN_LOOP and self.written.get(path) == self.position.stage
        if is_of_setup and path not in self._noted:
            self._noted.add(path)
            self._record.add(Marked(self._record.portable(path), "input"))

    def before_leaving(self, path: str) -> None:
        """Notes that the script removes, renames or replaces ``path``."""
        self.write_log.forget(path)
        self.parent_files.before_removal(path)
        self.provisional.before_leaving(path)
        self.first_reads.before_change(path, is_in_place=False)
        self.aside.forget_cuts(path)
        self.logs.before_leaving(path)
        self.writers.rewrites.before_leaving(path)

    def before_rename(self, source: str, target: str) -> None:
        """Notes that the script renames ``source``, and warns if that shifts the copies of a rotated log once more."""
        self.logs.before_rename(source, target)
        for path in (source, target):
            self.before_leaving(path)
        is_repeated = self.position.phase is RunPhase.REPEATED_STEPS and source in self._existing
        if is_repeated and not self.is_fresh(source):
            self._removed.add(source)
            name = re.sub(r"\.\d+$", "", shown_path(source))
            tell_user(f"a finished loop has repeated its last steps, and has renamed {name} or its copies once more")

    def skip_removal(self, path: str) -> None:
        """Notes a removal that the policy skips. If a step removes a rotated file yet again, that is its own error."""
        if self.position.phase in IN_LOOP and self.is_rotated_away(path):
            self._removed.add(path)

    def before_removal(self, path: str) -> None:
        """Records that the script removes the existing ``path``."""
        is_in_loop = self.position.phase in IN_LOOP
        self.logs.before_deletion(path)
        self.before_leaving(path)
        self.writers.note_emptied(path)
        if len(self._removed) < MOST_PATHS and (is_in_loop or not os.path.isdir(path)):
            self._removed.add(path)
        self._rotation.before_removal(path, self.position.stage)
        if not is_in_loop:
            return
        pattern = names.pattern_of(self._record.portable(path))
        is_noted = pattern in self._noted or pattern in self._removals or len(self._noted) > MOST_PATHS
        if not is_noted and (self.is_own(path) or os.lstat(path).st_size):
            self._noted.add(pattern)
            self._record.add(Note("removed", pattern))

    def _event(self, path: str, kind: Kind, *, is_new: bool) -> Wrote:
        event = Wrote(self._record.portable(path), kind, self.position.stage, is_new, rank=self._record.rank)
        if self.position.phase in IN_LOOP:
            event.is_of_script = is_called_by_script()
        else:
            event.pattern = names.pattern_of(event.path, socket.gethostname())
            event.has_time = names.has_time(os.path.basename(path), self.started_at - CLOCK_SLACK, time.time())
            event.has_pid = str(os.getpid()) in re.findall(r"\d+", os.path.basename(path))
            event.has_optimizer = self.position.has_optimizer
        return event


def _may_be_of_trainer(write: Wrote) -> bool:
    """Whether a step has written a checkpoint, a folder or a table, and the script's own code has not asked for it."""
    is_plain = write.kind in ("text", "binary") and not write.path.endswith(".csv")
    return not (is_plain or write.is_of_script)
