"""Reports the start and the end of a script that runs under ``--auto-resume``."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from seamark._auto.hooks import file_hooks
from seamark._auto.install.seeding import adopt_seed
from seamark._auto.install.tracebacks import hide_own_frames
from seamark._auto.run.script_run import ScriptRun, current_run, open_run
from seamark._base.environment import COMMAND, STARTUP_DIRECTORY, WORKER
from seamark._base.patching import patch
from seamark._base.user_code import SEAMARK
from seamark._worker.host import launched
from seamark._worker.outage_report import report_if_outage


def begin_script(command: Sequence[str]) -> ScriptRun:
    """Opens the run and installs the file hooks, before the script starts.

    Python programs that the script launches also get the hooks, because they may be ranks.
    """
    run = open_run(command)
    adopt_seed(run.seed)
    file_hooks.install(run)
    startup, paths = os.path.dirname(SEAMARK) + STARTUP_DIRECTORY, os.environ.get("PYTHONPATH", "")
    if WORKER in os.environ and startup not in paths.split(os.pathsep):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (startup, paths)))
    return run


@contextlib.contextmanager
def running_script(command: Sequence[str]) -> Iterator[None]:
    """Wraps the script's execution: opens the run first, and exits with an error code if it remains unfinished."""
    run = begin_script(command)
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            run.keep_state()
            hide_own_frames()
            # A script may go on after one of its helper programs has failed.
            if run.trainings or run.saved or COMMAND in os.environ or not launched.is_below_launcher():
                _report_if_outage(run, error)
            raise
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
