"""Prepares a script of a command for the command's next job, which runs the shell from its start.

That job leaves out the scripts that are done, and gives back the files and log lines that the shell takes away.
"""

from __future__ import annotations

import atexit
import contextlib
import glob
import os
import sys
from collections.abc import Sequence

from seamark._auto.record import directory, finished
from seamark._auto.record.events import DamagedRecord, Note, RunRecord, only, read_events
from seamark._auto.record.outside import with_moved
from seamark._auto.run import done_scripts
from seamark._auto.run.held_files import HeldFiles, files_of_training
from seamark._auto.run.script_run import ScriptRun
from seamark._base.environment import LOOPS_DIRECTORY
from seamark._worker.connection.notices import tell_user
from seamark._worker.host import launched
from seamark._worker.shell import logs

WORKING = "working directory below the command"
"""The name of the `Note` with the path from the command's working directory to the script's."""


def hold_files(worker: ScriptRun) -> None:
    """Holds the files of all runs of a command. Call it in the command's worker, before the shell starts."""
    later = glob.glob(f"{glob.escape(os.environ[LOOPS_DIRECTORY])}-*")
    runs = {}
    for run in (worker.directory, *(run for run in later if not directory.is_in_use(run))):
        with contextlib.suppress(DamagedRecord):
            events = read_events(run) if os.path.isdir(run) and not finished.is_finished(run) else []
            # After a restart, the shell is past a finished script, which would not release the files.
            if events and (worker.record.restarts == "0" or not finished.has_ended(events)):
                runs[run] = events
    records = {}
    overwritten: set[str] = set()
    for run, events in runs.items():
        below = next((note.value for note in only(Note, events) if note.name == WORKING), ".")
        roots = {**worker.record.roots, ".": os.path.normpath(os.path.join(os.getcwd(), below))}
        records[run] = RunRecord(with_moved(roots, events))
        # That training runs again, and writes these files once more.
        overwritten |= done_scripts.overwritten_files(run, events, records[run])
    taken: set[str] = set()
    # A file that several trainings have written belongs to the latest.
    for run, events in sorted(runs.items(), key=lambda each: each[1][-1].at, reverse=True):
        paths = [path for path in files_of_training(events, records[run]) if path not in taken]
        HeldFiles(run, records[run]).hold(paths, copied=overwritten)
        taken.update(paths)


def follow_shell(run: ScriptRun) -> None:
    """Restores the lines of an earlier job in the shell's log, and notes where this script's log and files are."""
    log = logs.ShellLog.find() if _has_log() else None
    if log and run.saved and (run.has_state or run.is_left_out):
        log.restore_from(run.directory)
    below = _path_from_command()

    def note_places() -> None:
        if below != ".":
            run.note(WORKING, below)
        if log:
            log.note_in(run.directory)

    run.on_first_training = note_places


def _has_log() -> bool:
    """Whether this is the process that keeps the log of its host's shell."""
    return not launched.own_rank() or os.environ.get("LOCAL_RANK") == "0"


def _path_from_command() -> str:
    if worker := launched.Worker.read():
        with contextlib.suppress(OSError):
            return os.path.relpath(os.getcwd(), os.readlink(f"/proc/{worker.pid}/cwd"))
    return "."


def leave_out_if_done(run: ScriptRun, command: Sequence[str]) -> None:
    """Exits with 0 if the script is done. Otherwise, has its end recorded."""
    if not launched.is_below_launcher():
        return
    number = launched.set_number()
    if not run.is_left_out:
        atexit.register(_note_end, run, number, done_scripts.command_key(command))
        return
    if not launched.own_rank():
        tell_user(f"{launched.program_of(command)} has finished training {number} of this command, which is left out")
    run.skip()
    launched.leave_out_set(number)
    sys.exit(0)


def _note_end(run: ScriptRun, number: int, command: int) -> None:
    has_spawned = not run.trainings
    # A script that has started other trainings too is more than this run.
    is_only_run = launched.set_number() == number + has_spawned
    is_done = run.has_finished and is_only_run and not hasattr(sys, "last_value")
    if is_done and (run.trainings or run.follow_spawned()):
        done_scripts.note_done(run.record, command, has_spawned=has_spawned)
        if _has_log():
            logs.keep(run.directory, has_ended=True)
        if has_spawned:
            run.record.flush(syncs=True)
    elif run.trainings and run.is_in_script and _has_log():
        logs.keep(run.directory, has_ended=False)
