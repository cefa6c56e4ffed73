"""Prepares a script of a command for the command's next job, which runs the shell from its start.

That job leaves out the scripts that are done, and gives the shell's log files their earlier lines back.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Sequence

from seamark._auto.run import done_scripts
from seamark._auto.run.script_run import ScriptRun
from seamark._base.urls import is_url
from seamark._worker.connection.notices import tell_user
from seamark._worker.host import launched
from seamark._worker.shell import logs


def follow_log(run: ScriptRun) -> None:
    """Restores the lines of an earlier job in the shell's log, and keeps those of this one. Only rank 0 does so."""
    log = logs.ShellLog.find()
    if log is None or is_url(run.directory):
        return
    if run.saved and (run.has_state or run.is_left_out) and not launched.own_rank():
        log.restore_from(run.directory)

    def note_log() -> None:
        if not launched.own_rank():
            log.note_in(run.directory)

    run.on_first_training = note_log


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
    # A script that has launched a training before its own is more than its own run.
    if run.trainings and run.has_finished and launched.set_number() == number and not hasattr(sys, "last_value"):
        done_scripts.note_done(run.record, command)
        if not launched.own_rank() and os.path.isdir(run.directory):
            logs.keep_finished(run.directory)
