"""The worker process: runs a script or module as `__main__`, and reports its exit status to the fork server."""

from __future__ import annotations

import atexit
import builtins
import contextlib
import gc
import importlib
import os
import runpy
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import ModuleType, TracebackType
from typing import NoReturn

from ..base.memory import MEMORY_FD, has_save_order
from ..base.records import PROGRESS_FD, write_status
from ..imports.first_import import hide_torch, use_threads
from ..imports.import_log import ImportLog
from ..imports.import_recorder import Recorder
from ..shared import debuggers, init_again, kept_sources, main_script, own_descriptor, source_files, torch_threads
from .stderr_copy import copy_stderr

# As in seamark._base.environment.
AUTO_RESUME = "SEAMARK_AUTO_RESUME"
WORKER = "SEAMARK_WORKER"
GENERATION = "SEAMARK_GENERATION"
RESTARTS_ASKED = "SEAMARK_RESTARTS_ASKED"
CHECKPOINT_DIR = "SEAMARK_CHECKPOINT_DIR"
CHECKPOINT_SECONDS = "SEAMARK_CHECKPOINT_SECONDS"

IMPORTS_SEAMARK = rb"(?m)^\s*(import [\w., ]*|from )\bseamark\b"
AUTO_RESUME_HOOKS = "seamark._auto.install.fork_server"
"""The module that is loaded if the job uses ``--auto-resume``."""

KEEPER_DIRECTORY = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


@dataclass
class HeadStart:
    """The results of the imports that a worker ran in advance, while it was a standby process.

    Attributes:
        main: the `__main__` module during the imports.
        stdout, stderr: the captured output of the imports.
    """

    main: ModuleType
    stdout: bytes
    stderr: bytes

    def print_output(self) -> None:
        for stream, text in ((sys.__stdout__, self.stdout), (sys.__stderr__, self.stderr)):
            if stream is not None and text:
                with contextlib.suppress(OSError, ValueError):
                    stream.buffer.write(text)
                    stream.flush()


@dataclass
class Worker:
    """A script or module to run as `__main__`."""

    argv: list[str]
    module: bool
    cwd: str
    num_threads: int
    cpus: list[int]
    """The worker's CPU affinity. If empty, the worker inherits the fork server's affinity."""
    import_log: ImportLog | None = None
    """Records the worker's imports for its standby process. This field and ``head_start`` are set after the fork."""
    head_start: HeadStart | None = None

    def command_line(self) -> list[str]:
        return [sys.executable, *(["-m"] if self.module else []), *self.argv]

    def prepare_imports(self) -> ModuleType:
        """Prepares a worker or standby process for the script's imports, and returns the new `__main__`."""
        use_threads(self.num_threads)
        hide_torch()
        prepare_auto_resume()
        sys.orig_argv = self.command_line()
        main = sys.modules["__main__"] = ModuleType("__main__")
        return main

    def run(self) -> None:
        copy_stderr()
        if MEMORY_FD in os.environ:
            own_descriptor.keep_in_this_process(int(os.environ[MEMORY_FD]))
            numbers = (os.environ[PROGRESS_FD], os.environ[MEMORY_FD], os.environ.get("WORLD_SIZE", "1"))
            os.environ[WORKER] = ":".join([str(os.getpid()), *numbers])
        try:
            os.chdir(self.cwd)
        except OSError as error:
            sys.exit(f"can't enter the working directory {self.cwd}: {error.strerror}")
        bind_to(self.cpus)
        give_way_after_kill()
        prepare_checkpoints()
        init_again.give_each_group_new_keys()
        if self.head_start is None:
            main = self.prepare_imports()
        else:
            main = self.head_start.main
            self.head_start.print_output()
            # The script's objects are freed at its end only if nothing else holds its module.
            self.head_start = None
        sys.argv = list(self.argv)
        debuggers.call_at_quit(note_debugger_quit)
        kept_sources.begin(os.getcwd() if self.module else os.path.dirname(os.path.realpath(self.argv[0])))
        guard_restart()
        if self.import_log is not None:
            with contextlib.suppress(Exception):
                Recorder(self.import_log)
        hooks = sys.modules.get(AUTO_RESUME_HOOKS)
        pid = os.getpid()
        try:
            with hooks.running_script(self.argv) if hooks else contextlib.nullcontext():
                if self.module:
                    self._run_module(main)
                else:
                    self._run_script(main)
        except BaseException as error:
            hide_keeper_frames()
            # The hooks report an outage themselves, and a forked child of the script is not the worker.
            if not hooks and os.getpid() == pid:
                report_if_outage(error)
            raise

    def _run_module(self, main: ModuleType) -> None:
        name, sys.argv[0] = self.argv[0], "-m"
        if not sys.flags.safe_path:
            sys.path.insert(0, os.getcwd())
        source_files.SOURCE_FILES.begin(os.getcwd())
        prepare_main(main)
        # `python -m` calls this too. runpy.run_module would not use the process's one `__main__`.
        runpy._run_module_as_main(name)  # type: ignore[attr-defined]

    def _run_script(self, main: ModuleType) -> None:
        path = os.path.join(os.getcwd(), self.argv[0])
        try:
            source = kept_sources.read(path)
        except OSError as error:
            complaint = f"can't open file {path!r}: [Errno {error.errno}] {error.strerror}"
            print(f"{sys.executable}: {complaint}", file=sys.stderr)
            sys.exit(2)
        source_files.SOURCE_FILES.begin(os.path.dirname(os.path.realpath(path)))
        source_files.SOURCE_FILES.add(os.path.basename(path), source)
        prepare_main(main)
        hooks = sys.modules.get(AUTO_RESUME_HOOKS)
        exec(main_script.load(path, source, hooks.with_hooks if hooks else None), vars(main))


def bind_to(cpus: Sequence[int]) -> None:
    """Sets this process's CPU affinity. Call it before starting any thread, so that all threads inherit it."""
    if cpus:
        try:
            os.sched_setaffinity(0, cpus)
        except OSError as error:
            print(f"seamark: can't bind to CPUs {cpus}: {error.strerror}", file=sys.stderr, flush=True)


def give_way_after_kill() -> None:
    """Frees the snapshots of earlier workers if one was killed for lack of memory, before the script needs it again."""
    if MEMORY_FD in os.environ and has_save_order(int(os.environ[MEMORY_FD])):
        # The job's interpreter may have an earlier version of Seamark.
        with contextlib.suppress(ImportError):
            importlib.import_module("seamark._storage.memory.budget").give_way_after_kill()


def prepare_checkpoints() -> None:
    """Check the checkpoint directory. This is done in the worker, where it delays no other process.

    The script starts whatever the result is: a damaged directory is not a failure of the worker.
    """
    directory, seconds = os.environ.get(CHECKPOINT_DIR), os.environ.get(CHECKPOINT_SECONDS)
    if not directory or not seconds or "://" in directory:
        return
    try:
        report = importlib.import_module("seamark.checkpoints").prepare(directory, seconds=float(seconds))
    except (ModuleNotFoundError, AttributeError):
        return  # the job's interpreter needn't have Seamark, or this version of it
    except (OSError, ValueError) as error:
        report = [f"can't check the checkpoints in {directory}: {error}"]
    for sentence in report:
        print(f"seamark: {sentence}", file=sys.stderr, flush=True)


def prepare_auto_resume() -> None:
    """Installs the hooks that snapshot the script's trainer or custom loops, if the job uses ``--auto-resume``."""
    if AUTO_RESUME in os.environ:
        try:
            importlib.import_module(AUTO_RESUME_HOOKS).install()
        except ModuleNotFoundError as error:
            print(f"seamark: the script runs without --auto-resume: {error}", file=sys.stderr, flush=True)


def guard_restart() -> None:
    """Keeps a script that knows nothing of Seamark from being restarted into its own outputs."""
    is_restart = os.environ.get(GENERATION, "0") != "0" and os.environ.get("RANK") == "0"
    if is_restart and AUTO_RESUME not in os.environ and RESTARTS_ASKED not in os.environ:
        # The job's interpreter needn't have Seamark, or this version of it.
        with contextlib.suppress(ImportError, KeyError, OSError):
            if not kept_sources.has_match(IMPORTS_SEAMARK):
                importlib.import_module("seamark._worker.restart_guard").watch_script(kept_sources.job_began_at())


def report_if_outage(error: BaseException) -> None:
    """Tells the coordinator if the exception that ends the script comes from an outage."""
    if isinstance(error, SystemExit) and error.__context__ is None:
        return
    # The job's interpreter needn't have Seamark, or this version of it.
    with contextlib.suppress(Exception):
        importlib.import_module("seamark._worker.outage_report").report_if_outage(error)


def note_debugger_quit() -> None:
    """Records that the user has quit a debugger, so that the failure which follows is not answered by a restart."""
    # The job's interpreter needn't have Seamark, or this version of it.
    with contextlib.suppress(ImportError):
        importlib.import_module("seamark._worker.user_stops").note_debugger_quit()


def prepare_main(main: ModuleType) -> None:
    """Sets the attributes that the interpreter defines on a fresh `__main__` module."""
    main.__dict__.update(__builtins__=builtins)
    if sys.version_info < (3, 14):
        main.__annotations__ = {}


def hide_keeper_frames() -> None:
    """Installs a ``sys.excepthook`` that omits the fork server's frames from the start of a traceback."""
    report, hidden = sys.excepthook, (KEEPER_DIRECTORY + os.sep, main_script.__file__)

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        while frames is not None and frames.tb_frame.f_code.co_filename.startswith(hidden):
            frames = frames.tb_next
        report(kind, error.with_traceback(frames), frames)

    sys.excepthook = excepthook


class Exit:
    """Reports this process's exit status to the fork server early, before the interpreter frees its objects."""

    def __init__(self) -> None:
        self.status = 0
        self._pid = self._keeper = 0
        self._page = -1
        self._page_inode = 0

    def prepare(self) -> None:
        """Records the progress page and the pids. Call it before the script runs, which may change the environment."""
        with contextlib.suppress(KeyError, OSError):
            self._page = int(os.environ[PROGRESS_FD])
            self._page_inode = os.fstat(self._page).st_ino
            self._pid, self._keeper = os.getpid(), os.getppid()

    def report(self) -> None:
        # The script may have forked, or have closed the progress page and reused its file descriptor.
        with contextlib.suppress(OSError):
            if os.getpid() == self._pid and os.fstat(self._page).st_ino == self._page_inode:
                write_status(self._page, self.status)
                if os.getppid() == self._keeper:
                    os.kill(self._keeper, signal.SIGCHLD)


EXIT = Exit()
# atexit handlers run in reverse order once threads have ended, so these two run after any that preloaded modules add.
atexit.register(torch_threads.wait_for_torch_threads)
atexit.register(EXIT.report)


def run_and_exit(run: Callable[[], None]) -> NoReturn:
    """Calls ``run``, records the exit status, and shuts the interpreter down as at the end of a script."""
    EXIT.prepare()
    try:
        run()
    except SystemExit as end:
        EXIT.status = end.code & 0xFF if isinstance(end.code, int) else int(end.code is not None)
        raise
    except BaseException as error:
        EXIT.status = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
        raise
    finally:
        # Frozen objects are never collected, so open files that they refer to would not be flushed.
        gc.unfreeze()
    sys.exit(0)
