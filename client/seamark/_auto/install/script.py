"""Reports the start and the end of a script that runs under ``--auto-resume``."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import Any

from seamark._auto.hooks import file_hooks
from seamark._auto.install import later_jobs
from seamark._auto.install.seeding import adopt_seed
from seamark._auto.run.script_run import ScriptRun, current_run, open_run
from seamark._base.environment import COMMAND, STARTUP_DIRECTORY, WORKER
from seamark._base.patching import patch
from seamark._base.user_code import SEAMARK
from seamark._worker.errors.peer_errors import hold_back_errors_about_peers
from seamark._worker.host import launched
from seamark._worker.outage_report import report_if_outage

FORWARDING = (__file__, f"{SEAMARK}/_auto/loops/")
"""The files whose frames are hidden even at the end of a traceback, because they only take the script's items."""


def begin_script(command: Sequence[str]) -> ScriptRun:
    """Opens the run and installs the file hooks, before the script starts.

    Python programs that the script launches also get the hooks, because they may be ranks.
    """
    run = open_run(command)
    adopt_seed(run.seed)
    if command[0] == "seamark._program":
        later_jobs.hold_files(run)
    later_jobs.follow_shell(run)
    file_hooks.install(run)
    startup, paths = os.path.dirname(SEAMARK) + STARTUP_DIRECTORY, os.environ.get("PYTHONPATH", "")
    if WORKER in os.environ and startup not in paths.split(os.pathsep):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (startup, paths)))
    return run


@contextlib.contextmanager
def running_script(command: Sequence[str]) -> Iterator[None]:
    """Wraps the script's execution: opens the run first, and exits with an error code if it remains unfinished."""
    run = begin_script(command)
    later_jobs.leave_out_if_done(run, command)
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            run.keep_state()
            if isinstance(error, FileNotFoundError | AssertionError | ValueError):
                run.show_missed_checkpoints()
            _hide_own_frames()
            if WORKER in os.environ:
                # A rank may lose its peer in the setup already, before any loop has asked for this.
                hold_back_errors_about_peers()
            # A script may go on after one of its helper programs has failed.
            if run.trainings or run.saved or COMMAND in os.environ or not launched.is_below_launcher():
                _report_if_outage(run, error)
            raise
        if run.trainings:
            _report_if_outage(run, error)
    if code := run.exit_code():
        sys.exit(code)
    run.end_script()


def _report_if_outage(run: ScriptRun, error: BaseException) -> None:
    if run.is_in_script:
        is_resumed = run.has_state and any(each.job != run.record.job for each in run.saved)
        report_if_outage(error, run.directory if is_resumed else "")


def watch_processes() -> None:
    """Patches ``multiprocessing`` so that the end of a child's target function counts as the end of the script."""
    module = sys.modules["multiprocessing.process"]
    name = "_bootstrap"
    bootstrap = getattr(module.BaseProcess, name)
    run_target = module.BaseProcess.run

    def run_and_remove_state(*arguments: Any, **named: Any) -> Any:
        code = bootstrap(*arguments, **named)
        run = current_run()
        if run is None:
            return code
        run.note_own_exit()
        # A child of mp.spawn ends with 0 also when it is interrupted, because its parent has died.
        if code != 0 or not module.parent_process().is_alive():
            run.keep_state()
        if run.trainings and not run.is_unfinished:
            code = run.exit_code()
            run.finish()
        return code

    def run_and_report_outage(process: Any) -> None:
        try:
            run_target(process)
        except BaseException as error:
            run = current_run()
            # The parent may be ended before it raises the error again, or may raise that of another rank.
            if run and (run.trainings or run.saved):
                _report_if_outage(run, error)
            raise

    patch(module.BaseProcess, name, run_and_remove_state)
    patch(module.BaseProcess, "run", run_and_report_outage)


def _hide_own_frames() -> None:
    """Installs an exception hook that hides Seamark's frames, so that a loader's error has its usual traceback."""
    report = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        shown = _without_own_frames(frames)
        report(kind, error.with_traceback(shown), shown)

    sys.excepthook = excepthook


def _without_own_frames(frames: TracebackType | None) -> TracebackType | None:
    """Returns the traceback without the Seamark frames that only forward a call.

    Seamark frames at the end are kept, because they raised the error.
    """
    kept: list[TracebackType] = []
    own: list[TracebackType] = []
    while frames is not None:
        code = frames.tb_frame.f_code
        if code.co_filename.startswith((SEAMARK + os.sep, contextlib.__file__) if own else SEAMARK + os.sep):
            own.append(frames)
        else:
            # The lambda of a loop's head has the line of the loop's own frame.
            kept += [] if own and code.co_name == "<lambda>" else [frames]
            own = []
        frames = frames.tb_next
    kept += [each for each in own if not each.tb_frame.f_code.co_filename.startswith(FORWARDING)]
    shown = None
    for each in reversed(kept):
        shown = TracebackType(shown, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return shown
