"""Records the script's file writes, and controls which earlier outputs rerun code can see and change."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import tempfile
import time
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from seamark._auto.files.aside import Aside, discard
from seamark._auto.files.journal import OF_COMPILED_CODE, Journal, ancestors, is_tiny
from seamark._auto.files.logs import Logs
from seamark._auto.files.parent_files import ParentFiles
from seamark._auto.files.versions import FirstReads, Seals
from seamark._auto.files.writers.of_process import Writers
from seamark._auto.record import names
from seamark._auto.record.events import Event, Kind, Marked, Note, RunRecord, Stage, TrainingStarted, Wrote, only
from seamark._auto.record.parent import Parent
from seamark._base import script_files
from seamark._worker.connection.notices import log_only, some, tell_user
from seamark._worker.user_stops import is_job_interrupted

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

MOST_PATHS, MOST_IN_DIRECTORY = 2_000, 200
"""The limits on recorded paths.

``MOST_PATHS`` applies per kind, separately to training and setup. ``MOST_IN_DIRECTORY`` applies per directory, to setup
only.
"""
RESUMED = "resumed"
"""The name of the `Note` that tells a launcher process that its ranks have resumed, which ends its replay."""
REMOVED_LATER = "removed after its loop"
"""The name of the `Note` with a file that an earlier stage has written and a training loop has removed."""
CLOCK_SLACK = 2.0
"""The tolerance in seconds for coarse file system timestamps."""


class Outputs:
    """Records this process's file writes, and protects earlier outputs on resume. All paths are real paths.

    Args:
        earlier: the events of the earlier attempts.
        hides: whether to hide their outputs from the setup code. It is False if the script needs its own checkpoint.
        parent: the run from which this one has started, if any.

    Attributes:
        stage: the part of the script that is running.
        is_replaying: whether the script is rerunning code before it reaches the saved step.
        hidden_names, own_names: the base names of the hidden paths and of the written paths, for fast checks.
        links: maps each new name that this process has symlinked to the earlier path.
        own_checkpoints: the run's outputs that the rerun code has loaded as checkpoints.
    """

    def __init__(self, record: RunRecord, earlier: list[Event], *, hides: bool, parent: Parent | None = None) -> None:
        self._record, self._hides, self.started_at = record, hides, time.time()
        self.journal = journal = Journal(earlier, record.absolute)
        self.aside = Aside(record)
        self.parent_files = ParentFiles(record, earlier, parent.at, parent.job) if parent else ParentFiles(record, [])
        self.aside.before_change = self.parent_files.before_write
        self.logs = Logs(
            record, journal, self.aside, self.parent_files, lambda path: self.add(path, "text", is_new=False)
        )
        self.writers = Writers(record, earlier, journal, self.aside, self.logs.has)
        self.seals, self.first_reads = Seals(record), FirstReads(record)
        self.has_training = bool(only(TrainingStarted, earlier))
        self._run_began = min((event.at for event in earlier), default=math.inf) - CLOCK_SLACK
        self._removals = {note.value for note in only(Note, earlier) if note.name == "removed"}
        self._removed_later = [note for note in only(Note, earlier) if note.name == REMOVED_LATER]
        self._states = [record.absolute(training.directory) for training in only(TrainingStarted, earlier)]
        self.stage, self.is_replaying, self.is_on = Stage(0), bool(earlier), True
        self.hidden_names, self.own_names = set[str](), set(map(os.path.basename, journal.first))
        self.links: dict[str, str] = {}
        self.own_checkpoints: list[str] = []
        self.before_write: Callable[[str], object] = bool
        """Is told each path that the script is about to make or write."""
        self._hidden, self._made_again, self._written = set[str](), set[str](), dict[str, int]()
        self._shown: set[str] = set()
        self._removed, self._noted = set[str](), set[object]()
        self._counts = Counter[object]((each.kind, each.stage.is_training) for each in journal.first.values())
        self._snapshot_at = self._later_weights_since = 0.0
        self._rewritten: list[str] = []
        self._diverted: list[tuple[str, IO[bytes], weakref.ref[Any]]] = []
        self._existing = [path for path in journal.first if journal.is_changed_after(path, 0) and os.path.isfile(path)]
        self._concealed: set[str] = set()
        """The hidden paths that the script has looked for."""
        for path, each in journal.first.items():
            if each.kind == "checkpoint" and each.stage.is_training:
                script_files.note_checkpoint(path)
        self.enter(Stage(0))

    # --- the stages ----------------------------------------------------------------------------------------

    def enter(self, stage: Stage) -> None:
        """Switches to ``stage``, and updates which outputs are hidden. Call it when a training loop starts or ends."""
        self.stage, self._repeats_steps = stage, False
        self.stop_hiding()
        self.end_later_weights()
        self.writers.enter(stage)
        if stage.is_training:
            self.logs.note_writes()
        elif self.is_replaying and self._hides:
            self._hide(self.journal.outputs(stage) - self._made_again)

    def repeat_steps(self) -> None:
        """Lets a restored loop before the interrupted one remove its own files, as it did when it first ran."""
        self._repeats_steps = True
        self.writers.after_earlier_loop()

    def stop_hiding(self) -> None:
        """Makes all earlier outputs visible. Call it when the setup code reaches the training loop."""
        self._hide(set())

    def show(self, paths: set[str]) -> None:
        """Makes these outputs visible for good, because the user has named them."""
        if not paths <= self._shown:
            self._shown |= paths
            self._hide(self._hidden)

    def _hide(self, paths: set[str], markers: Collection[str] = ()) -> None:
        self._hidden, self._markers = paths - self._shown, markers
        self.hidden_names = set(map(os.path.basename, self._hidden))

    def begin_later_weights(self, snapshot_at: float) -> None:
        """Marks the start of code that is rerun with later weights than it had the first time."""
        if self._hides and not self._later_weights_since:
            self.writers.streams.before_rerun(self.stage, snapshot_at)
        self._snapshot_at, self._later_weights_since = snapshot_at, self._later_weights_since or time.time()

    def end_later_weights(self) -> None:
        """Warns about the files written since `begin_later_weights`."""
        since, self._later_weights_since = self._later_weights_since, 0.0
        rewritten, self._rewritten = self._rewritten, []
        for directory in {os.getcwd(), *self._made_again} if since else ():
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                unseen = (e for e in entries if e.name.endswith(OF_COMPILED_CODE) and not self.journal.has(e.path))
                rewritten += [entry.path for entry in unseen if entry.stat().st_mtime > since]
        if rewritten := list(dict.fromkeys(filter(os.path.exists, rewritten))):
            tell_user(
                "on resume, code ran again with later weights than the first time, and has written "
                f"{some(rewritten, ', ')}"
            )

    def before_script(self) -> None:
        """Protects the earlier outputs that the hooks can't protect. Call it before the script runs again."""
        if self._hides and self.is_on:
            self.writers.before_script()

    def at_snapshot(self) -> Metadata:
        """Flushes the logs, and returns what a resume from this moment needs to continue the script's files."""
        sizes = self.logs.sizes()
        self.seals.renew()
        saved: Metadata = {**self.writers.at_snapshot(), "logs": sizes, "log_ends": self.logs.ends()}
        if later := self._hidden.difference(self._markers):
            saved["later_files"] = sorted(map(self._record.portable, later))
        return saved

    def undo(self) -> None:
        """Takes back what this attempt's setup code has done to the files, which belong to another run."""
        self.logs.undo()
        self.writers.undo()

    def finish(self, *, is_last_rank: bool) -> None:
        """Settles the files of a finished run. Each rank calls it, and the last one once more."""
        self.logs.flush()
        self.writers.finish()
        self.aside.settle(is_end=True, of_all_ranks=is_last_rank)

    def resume(self, saved: Metadata, step: int, *, is_of_parent: bool = False) -> None:
        """Ends the replay, and takes the files back to the snapshot. Call it when the latest loop is restored."""
        sizes, snapshot_at = saved.get("logs", {}), saved.get("taken_at", 0.0)
        own = (path for path in self._existing if self.journal.first[path].rank == self._record.rank)
        # Another rank may have resumed sooner, and removed its own files.
        missing = {path for path in own if not os.path.lexists(path)} - self._removed
        if lost := sorted(missing - self.aside.waiting(missing).keys()):
            tell_user(
                f"{some(lost, ', ')} disappeared while the setup code ran again on resume: Seamark can't intercept "
                "external commands such as rm"
            )
        self.aside.settle(is_end=False)
        self.aside.step = step
        self.end_replay()
        self._remove_again(snapshot_at)
        self.logs.resume(sizes, saved.get("log_ends", {}), snapshot_at, is_of_parent=is_of_parent)
        self.writers.resume({} if is_of_parent else saved, snapshot_at)
        self._hide_later_files(saved, snapshot_at or math.inf)

    def _hide_later_files(self, saved: Metadata, snapshot_at: float) -> None:
        """Hides the files of the steps that are repeated now, until these write them again.

        A possible marker of the failure is only left out of listings, because scripts look for it by name.
        """
        journal, rank = self.journal, self._record.rank
        later, first = journal.made_after(snapshot_at, rank, with_markers=True), journal.first
        carried = first.keys() & map(self._record.absolute, saved.get("later_files", ()))
        markers = set(filter(os.path.lexists, later - journal.made_after(snapshot_at, rank)))
        markers.update(filter(is_tiny, carried))
        if "levels" not in saved:
            # A trainer decides by itself which of its checkpoints and tables it writes again.
            plain = (path for path in later if first[path].kind in ("text", "binary") and not path.endswith(".csv"))
            later = {path for path in plain if later.isdisjoint(ancestors(path))}
        self._hide((later | carried) - self._made_again - set(self.writers.threads.earlier), markers)

    def _remove_again(self, snapshot_at: float) -> None:
        """Removes the files that repeated code has just written again, and that the script removed in skipped steps.

        A restart repeats the setup and the end of each earlier loop. Their rotated checkpoints would otherwise stay.
        """
        for note in self._removed_later:
            stage = Stage(self._written.get(path := self._record.absolute(note.value), self.stage))
            if not stage.is_training and path not in self.journal.initial_checkpoints:
                continue
            if note.at < snapshot_at and stage < self.stage and not self.journal.is_changed_after(path, stage):
                with contextlib.suppress(OSError):
                    discard(path)

    def start_over(self, *, is_protected: bool = True) -> None:
        """Ends the replay and resets the logs. Call it if the first training loop has no state or is unprotected."""
        if self.is_replaying:
            self.end_replay()
            self.writers.start_over()
            self.logs.start_over(is_from_start=self._hides and (is_protected or self.journal.has_updated))
            if self.own_checkpoints:
                tell_user(
                    f"Seamark has no state of this run, and the script has loaded {self.own_checkpoints[0]}. Unless "
                    "that is complete, with the RNG state, the result differs from that of an undisturbed run"
                )

    def end_replay(self) -> None:
        """Stops hiding and protecting earlier outputs. A diverted file that is still open replaces the real one."""
        self.is_replaying, self._existing = False, []
        self.stop_hiding()
        self.end_later_weights()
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

    # --- what the script sees ------------------------------------------------------------------------------

    def is_hidden(self, path: str) -> bool:
        """Whether ``path`` is an earlier output that no process's setup code has recreated yet."""
        if path in self._markers:
            return False
        if path in self._hidden:
            self._follow_others([path])
            self._concealed |= self._hidden & {path}
        return path in self._hidden

    def concealed_checkpoints(self, stage: int) -> list[str]:
        """Returns the checkpoints of an earlier job's ``stage`` that the script has looked for, and could not see."""
        return [
            path
            for path, each in self.journal.first.items()
            if each.kind == "checkpoint" and each.stage == stage and each.job != self._record.job
            if not self._concealed.isdisjoint((path, *ancestors(path))) and os.path.exists(path)
        ]

    def hidden_in(self, directory: str, entries: list[str]) -> set[str]:
        """Returns the entries to omit from a listing of ``directory``."""
        paths = {os.path.join(directory, name) for name in self.hidden_names.intersection(entries)}
        self._follow_others(paths)
        paths &= self._hidden
        made = {path for path in paths if os.path.isdir(path) and self.journal.first[path].stage == self.stage}
        others = (
            path
            for name in entries
            if name[0] not in "._" and not self.journal.has(path := os.path.join(directory, name))
        )
        # A script that counts the entries would choose the number of a later job.
        if made and self.is_replaying and any(os.path.isdir(path) and self._is_recent(path) for path in others):
            paths -= made
        self._concealed |= paths
        own = {name for name in entries if name.startswith(names.DIRECTORY)} if self._hidden else set()
        return own | set(map(os.path.basename, paths))

    def first_version(self, path: str) -> str:
        """Returns the preserved copy of an output that was read after a training loop and replaced later.

        Returns an empty string if ``path`` itself should be read.
        """
        is_after_training = self.stage.is_after_training and self.is_own(path) and not self.is_hidden(path)
        # After Ctrl-C the loop has not finished, and the resumed run must read the version that it writes later.
        return self.first_reads.before_read(path, self.stage) if is_after_training and not is_job_interrupted() else ""

    def before_load(self, path: str) -> None:
        """Records that rerun code loads a checkpoint from a later stage. After the initial setup, it also warns."""
        if not self.is_replaying or self.is_hidden(path) or not self.journal.is_changed_after(path, self.stage):
            return
        self.own_checkpoints.append(path)
        if self.stage:
            tell_user(
                f"code that runs again on resume has loaded {path}, which a later training loop has overwritten, so "
                "its result may differ from that of an undisturbed run: give each training loop its own file"
            )

    # --- what the script changes ---------------------------------------------------------------------------

    def is_protected(self, path: str, *, is_checkpoint: bool = False) -> bool:
        """Whether the code that runs now must not overwrite a file."""
        if not self._is_of_earlier_attempt(path):
            return False
        if self._later_weights_since:
            # The repeated steps may read the file, and must not get the content of a later epoch.
            return is_checkpoint or os.path.getmtime(path) <= self._snapshot_at
        # The copy of the configuration would name a link, which is removed at the end.
        names_link = bool(self.links) and path.endswith((".yaml", ".log")) and self.journal.is_note(path)
        # What the code between two trainings has written is a result. The first set-up may pass on an address.
        since = self.stage - 1 if self.stage.is_after_training else self.stage
        return self._hides and (self.journal.is_changed_after(path, since) or names_link) and self._is_behind()

    def remove_for_setup(self, path: str) -> bool:
        """Moves aside an updated file that the repeated setup code removes. Returns whether it did."""
        with contextlib.suppress(OSError):
            if not self.stage.is_training and self._is_of_earlier_attempt(path) and self._hides:
                return self.writers.updates.remove_for_setup(path)
        return False

    def must_stay(self, path: str) -> bool:
        """Whether the code that runs now must not delete or rename a path."""
        if not self._is_of_earlier_attempt(path):
            return False
        is_output = self.journal.is_changed_after(path, self.stage) or any(path in ancestors(at) for at in self._states)
        first = self.journal.first.get(path)
        is_rotated = self._repeats_steps and first is not None and first.stage == self.stage
        # Compiled code or another job may have written it.
        is_unknown = self._is_recent(path) and not self.is_fresh(path) and not is_rotated
        return (is_output or is_unknown) and self._is_behind()

    def is_fresh(self, path: str) -> bool:
        """Whether a path was written since this process has started."""
        return path in self._written or os.lstat(path).st_mtime >= self.started_at

    def divert(self, path: str, open_file: Any) -> Any:
        """Opens a temporary file in the place of a protected one. ``open_file`` takes an opener."""
        self._diverted = [each for each in self._diverted if each[2]() or each[1].close()]
        scratch = tempfile.TemporaryFile(buffering=0, dir=os.path.dirname(path))  # noqa: SIM115
        file = open_file(lambda *_: os.dup(scratch.fileno()))
        self._diverted.append((path, scratch, weakref.ref(file)))
        return file

    def make_again(self, path: str) -> bool:
        """Unhides an output and its parents. Returns whether only an earlier attempt has created it so far."""
        self.before_write(path)
        self.parent_files.before_write(path)
        first, is_known = self.journal.first.get(path), path in self._made_again
        for each in (path, *ancestors(path)) if self.journal.first else ():
            if each in self.journal.first:
                self._made_again.add(each)
            if each in self._hidden:
                self._hidden.discard(each)
                if self.is_replaying:
                    self._record.add(Marked(self._record.portable(each), "made again"))
        return first is not None and first.is_new and not is_known

    def link_to_first(self, path: str, kind: Kind) -> bool:
        """Symlinks ``path`` to the output that the first attempt created under another name. Returns whether it did."""
        if not self.is_replaying or self.stage.is_training or path in self.journal.first or os.path.lexists(path):
            return False
        first = self.journal.first_name(self._event(path, kind, is_new=True), self._made_again)
        if first and kind == "directory" and self.has_training:
            # The restored variables may name it, also on a new host.
            os.makedirs(first, exist_ok=True)
        return os.path.exists(first) and self.link(path, first)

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
        # With a dated log per rank, a large job would use up its notes, and leave no room for warnings.
        tell = log_only if self._record.rank else tell_user
        tell(
            f"the run keeps its output in {os.path.relpath(first)}. Until the run ends, each new name that the script "
            "gives this output is a symlink to that path"
        )
        return True

    def is_link(self, path: str) -> bool:
        """Whether ``path`` is a symlink that Seamark created instead of the script's file or directory."""
        return path in self.links or (path in self.journal.first and self.journal.first[path].kind == "link")

    def add(self, path: str, kind: Kind, *, is_new: bool, is_renamed: bool = False) -> None:
        """Records a write."""
        self.writers.after_write(path, kind, is_new=is_new, is_renamed=is_renamed)
        if kind == "checkpoint" and self.stage.is_training:
            script_files.note_checkpoint(path)
        if kind == "checkpoint" or (kind == "text" and (not self.stage or self.is_own(path))):
            self.seals.before_write(path)
        if self._later_weights_since and kind in ("binary", "checkpoint"):
            self._rewritten.append(path)
        is_repeated = self.is_replaying and not is_new and self.journal.is_changed_after(path, self.stage)
        if self._written.get(path) == self.stage or is_repeated:
            return
        group, directory = (kind, self.stage.is_training), os.path.dirname(path)
        if path not in self._written and path not in self.journal.first:
            if self._counts[group] >= MOST_PATHS or (self._counts[directory] >= MOST_IN_DIRECTORY and not group[1]):
                return
            self._counts.update((group, directory))
        self._written[path] = self.stage
        self.own_names.add(os.path.basename(path))
        if path not in self.journal.first or (self.stage and not self.journal.is_changed_after(path, self.stage - 1)):
            event = self._event(path, kind, is_new=is_new and path not in self._removed)
            event.is_renamed = is_renamed
            self._record.add(event)

    def is_own(self, path: str) -> bool:
        """Whether the run has written a path."""
        return path in self._written or path in self.journal.first

    def add_input(self, path: str) -> None:
        """Marks a file that the setup code wrote and now reads as an input, such as a download or a cache."""
        if self._written.get(path) == self.stage and path not in self._noted and not self.stage.is_training:
            self._noted.add(path)
            self._record.add(Marked(self._record.portable(path), "input"))

    def before_leaving(self, path: str) -> None:
        """Notes that the script removes, renames or replaces ``path``."""
        self.parent_files.before_removal(path)
        self.first_reads.before_change(path, is_in_place=False)
        self.aside.forget_cuts(path)
        self.writers.rewrites.before_leaving(path)

    def before_removal(self, path: str) -> bool:
        """Records that the script removes ``path``, and returns whether to skip the removal.

        A repeated step may remove an old checkpoint a second time, which must not fail.
        """
        pattern = names.pattern_of(self._record.portable(path))
        is_again = self.stage.is_training and pattern in self._removals and path not in self._removed
        if not os.path.lexists(path):
            self._removed.update([path] * is_again)
            return is_again or (self.is_replaying and self.stage > 0 and path in self.journal.first)
        self.before_leaving(path)
        self.writers.note_emptied(path)
        first = self.journal.first.get(path)
        written = Stage(self._written.get(path, first.stage if first else self.stage))
        if self.stage.is_training and written < self.stage:
            self._record.add(Note(REMOVED_LATER, self._record.portable(path)))
        if len(self._removed) < MOST_PATHS and (self.stage.is_training or not os.path.isdir(path)):
            self._removed.add(path)
        is_noted = pattern in self._noted or pattern in self._removals or len(self._noted) > MOST_PATHS
        if self.stage.is_training and not is_noted and (self.is_own(path) or os.lstat(path).st_size):
            self._noted.add(pattern)
            self._record.add(Note("removed", pattern))
        return False

    def _is_of_earlier_attempt(self, path: str) -> bool:
        return self.is_replaying and self.has_training and path not in self._written and os.path.lexists(path)

    def _is_behind(self) -> bool:
        """Whether the run has not resumed yet.

        A launcher learns only from the record that its ranks have resumed.
        """
        if not self.stage:
            self._follow_others()
        return self.is_replaying

    def _follow_others(self, paths: Iterable[str] = ()) -> None:
        """Unhides what other processes have created again. In training, ``paths`` are checked by their times."""
        if not self.is_replaying:
            self._hidden -= {path for path in paths if not os.path.lexists(path) or self.is_fresh(path)}
            return
        present = list(filter(self._record.is_present, self._record.read()))
        self._hidden -= {
            self._record.absolute(each.path) for each in only(Marked, present) if each.mark == "made again"
        }
        if not self.stage and any(note.name == RESUMED for note in only(Note, present)):
            self.end_replay()

    def _is_recent(self, path: str) -> bool:
        return os.lstat(path).st_mtime >= self._run_began

    def _event(self, path: str, kind: Kind, *, is_new: bool) -> Wrote:
        name = self._record.portable(path)
        if self.stage.is_training:
            return Wrote(name, kind, int(self.stage), is_new)
        has_time = names.has_time(os.path.basename(path), self.started_at - CLOCK_SLACK, time.time())
        return Wrote(name, kind, int(self.stage), is_new, names.pattern_of(name, socket.gethostname()), has_time)
