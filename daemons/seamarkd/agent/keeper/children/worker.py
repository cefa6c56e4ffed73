"""A worker: runs a script or module as `__main__`, and tells its keeper when the script is over."""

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

from ..base.memory import MEMORY_FD
from ..base.records import PROGRESS_FD, write_status
from ..imports.first_import import hide_torch, use_threads
from ..imports.import_log import ImportLog
from ..imports.import_recorder import Recorder
from ..shared import init_again, main_script, own_descriptor, source_files, torch_threads
from .stderr_copy import copy_stderr

# As in seamark._base.environment.
AUTO_RESUME = "SEAMARK_AUTO_RESUME"
WORKER = "SEAMARK_WORKER"
CHECKPOINT_DIR = "SEAMARK_CHECKPOINT_DIR"
CHECKPOINT_SECONDS = "SEAMARK_CHECKPOINT_SECONDS"

OWN_LOOPS = "seamark.integrations.own_loops.hooks"
"""The hook module for custom loops, loaded if the job uses ``--auto-resume`` and its Seamark is new enough."""

KEEPER_DIRECTORY = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


@dataclass
class HeadStart:
    """What is left of the imports that a worker has made as a standby process.

    Attributes:
        main: the `__main__` that they have seen.
        stdout, stderr: what they have printed.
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
    """The processors that it is bound to; if empty, it may use all that the keeper has."""
    import_log: ImportLog | None = None
    """Where it describes its imports for its standby process. This and the next field are set after the fork."""
    head_start: HeadStart | None = None

    def command_line(self) -> list[str]:
        return [sys.executable, *(["-m"] if self.module else []), *self.argv]

    def prepare_imports(self) -> ModuleType:
        """Do what has to precede the script's imports, also in a standby process. Returns the new `__main__`."""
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
        if self.import_log is not None:
            with contextlib.suppress(Exception):
                Recorder(self.import_log)
        hooks = sys.modules.get(OWN_LOOPS)
        try:
            with hooks.running_script(self.argv) if hooks else contextlib.nullcontext():
                if self.module:
                    self._run_module(main)
                else:
                    self._run_script(main)
        except BaseException:
            hide_keeper_frames()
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
            with open(path, "rb") as file:
                source = file.read()
        except OSError as error:
            complaint = f"can't open file {path!r}: [Errno {error.errno}] {error.strerror}"
            print(f"{sys.executable}: {complaint}", file=sys.stderr)
            sys.exit(2)
        source_files.SOURCE_FILES.begin(os.path.dirname(os.path.realpath(path)))
        source_files.SOURCE_FILES.add(os.path.basename(path), source)
        prepare_main(main)
        hooks = sys.modules.get(OWN_LOOPS)
        exec(main_script.load(path, source, hooks.with_hooks if hooks else None), vars(main))


def bind_to(cpus: Sequence[int]) -> None:
    """Bind this process to processors, before it starts any thread: threads inherit it."""
    if cpus:
        try:
            os.sched_setaffinity(0, cpus)
        except OSError as error:
            print(f"seamark: can't bind to CPUs {cpus}: {error.strerror}", file=sys.stderr, flush=True)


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
    """Let Seamark attach snapshots to the script's trainer or its own loops, if the job asks for that."""
    if AUTO_RESUME in os.environ:
        try:
            importlib.import_module("seamark.integrations.auto_resume").install()
        except ModuleNotFoundError as error:
            print(f"seamark: the script runs without --auto-resume: {error}", file=sys.stderr, flush=True)


def prepare_main(main: ModuleType) -> None:
    """Give the module what the interpreter gives a fresh `__main__`."""
    main.__dict__.update(__builtins__=builtins)
    if sys.version_info < (3, 14):
        main.__annotations__ = {}


def hide_keeper_frames() -> None:
    """Begin the traceback of the present exception at the script's first frame."""
    report, hidden = sys.excepthook, (KEEPER_DIRECTORY + os.sep, main_script.__file__)

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        while frames is not None and frames.tb_frame.f_code.co_filename.startswith(hidden):
            frames = frames.tb_next
        report(kind, error.with_traceback(frames), frames)

    sys.excepthook = excepthook


class Exit:
    """The exit status of this process, which goes to the keeper before the interpreter frees its objects."""

    def __init__(self) -> None:
        self.status = 0
        self._pid = self._keeper = 0
        self._page = -1
        self._page_inode = 0

    def prepare(self) -> None:
        """Call it before the script, which may change its environment."""
        with contextlib.suppress(KeyError, OSError):
            self._page = int(os.environ[PROGRESS_FD])
            self._page_inode = os.fstat(self._page).st_ino
            self._pid, self._keeper = os.getpid(), os.getppid()

    def report(self) -> None:
        # The script may have forked, or have closed the page and opened a file with its number.
        with contextlib.suppress(OSError):
            if os.getpid() == self._pid and os.fstat(self._page).st_ino == self._page_inode:
                write_status(self._page, self.status)
                if os.getppid() == self._keeper:
                    os.kill(self._keeper, signal.SIGCHLD)


EXIT = Exit()
# These functions run in reverse order, after the threads have ended. So these two follow those of preloaded modules.
atexit.register(torch_threads.wait_for_torch_threads)
atexit.register(EXIT.report)


def run_and_exit(run: Callable[[], None]) -> NoReturn:
    """Call a function, and let the interpreter end as it does after a script."""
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
        # Frozen objects are never freed, nor is a file of the script that one of them leads to.
        gc.unfreeze()
    sys.exit(0)
