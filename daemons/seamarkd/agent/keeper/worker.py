"""A worker: runs a script or module as `__main__`, and ends, as the interpreter itself does."""

from __future__ import annotations

import atexit
import builtins
import gc
import importlib
import importlib.machinery
import os
import runpy
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import ModuleType, TracebackType
from typing import Any, NoReturn

from .first_import import hide_torch, use_threads
from .open_files import OpenFiles

# As in seamark.environment.
CHECKPOINT_DIR = "SEAMARK_CHECKPOINT_DIR"
CHECKPOINT_SECONDS = "SEAMARK_CHECKPOINT_SECONDS"

OWN_DIRECTORY = os.path.dirname(os.path.abspath(__file__))


@dataclass
class Worker:
    """A script or module to run as `__main__`."""

    argv: list[str]
    module: bool
    cwd: str
    num_threads: int
    cpus: list[int]
    """The processors that it is bound to; if empty, it may use all that the keeper has."""

    def command_line(self) -> list[str]:
        return [sys.executable, *(["-m"] if self.module else []), *self.argv]

    def run(self) -> None:
        try:
            os.chdir(self.cwd)
        except OSError as error:
            sys.exit(f"can't enter the working directory {self.cwd}: {error.strerror}")
        bind_to(self.cpus)
        prepare_checkpoints()
        use_threads(self.num_threads)
        hide_torch()
        sys.argv = list(self.argv)
        sys.orig_argv = self.command_line()
        main = ModuleType("__main__")
        sys.modules["__main__"] = main
        try:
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
        prepare_main(main, {})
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
        if not sys.flags.safe_path:
            sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
        loader = importlib.machinery.SourceFileLoader("__main__", path)
        cached = {"__cached__": None} if sys.version_info < (3, 15) else {}
        prepare_main(main, {"__file__": path, "__loader__": loader, **cached})
        exec(compile(source, path, "exec", dont_inherit=True), main.__dict__)


def bind_to(cpus: Sequence[int]) -> None:
    """Bind this process to processors, before it starts any thread: threads inherit it."""
    if cpus:
        try:
            os.sched_setaffinity(0, cpus)
        except OSError as error:
            print(f"seamark: can't bind to processors {cpus}: {error.strerror}", file=sys.stderr, flush=True)


def prepare_checkpoints() -> None:
    """Check the checkpoint directory. This is done in the worker, where it delays no other process.

    The script starts whatever the result is: a damaged directory is not a failure of the worker.
    """
    directory, seconds = os.environ.get(CHECKPOINT_DIR), os.environ.get(CHECKPOINT_SECONDS)
    if not directory or not seconds:
        return
    try:
        report = importlib.import_module("seamark.checkpoints").prepare(directory, seconds=float(seconds))
    except (ModuleNotFoundError, AttributeError):
        return  # the job's interpreter needn't have Seamark, or this version of it
    except (OSError, ValueError) as error:
        report = [f"can't check the checkpoints in {directory}: {error}"]
    for sentence in report:
        print(f"seamark: {sentence}", file=sys.stderr, flush=True)


def prepare_main(main: ModuleType, names: dict[str, Any]) -> None:
    """Give the module what the interpreter gives a fresh `__main__`."""
    main.__dict__.update(__builtins__=builtins, **names)
    if sys.version_info < (3, 14):
        main.__annotations__ = {}


def hide_keeper_frames() -> None:
    """Begin the traceback of the present exception at the script's first frame."""
    report = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        while frames is not None and os.path.dirname(frames.tb_frame.f_code.co_filename) == OWN_DIRECTORY:
            frames = frames.tb_next
        report(kind, error.with_traceback(frames), frames)

    sys.excepthook = excepthook


def run_and_exit(run: Callable[[], None]) -> NoReturn:
    """Call a function and end the process as the interpreter ends a script, but without freeing every module.

    With torch loaded that would take 2 s, and the exit would be reported so much later.
    """
    files = OpenFiles()
    status = 0
    try:
        run()
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else 0 if end.code is None else 1
        if not isinstance(end.code, int | None):
            print(end.code, file=sys.stderr)
    except KeyboardInterrupt:
        # Only the interpreter itself can end a process by this signal. It then frees all modules, the frozen ones
        # must be among them: otherwise extension modules report leaks.
        gc.unfreeze()
        raise
    except BaseException:
        sys.excepthook(*sys.exc_info())
        status = 1
    if "threading" in sys.modules:
        sys.modules["threading"]._shutdown()
    atexit._run_exitfuncs()
    files.complete()
    os._exit(status & 0xFF)
