"""The hooks that instrumented loops call, and the import hooks that instrument them.

This module imports neither torch nor numpy. Before `install`, and in any other process or thread, each hook behaves
like the script's original code.
"""

from __future__ import annotations

import contextlib
import importlib.machinery
import os
import runpy
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat as repeat
from types import CodeType, TracebackType
from typing import TYPE_CHECKING, Any

from seamark._base.after_import import AfterImport
from seamark._base.environment import COMMAND, STARTUP_DIRECTORY, WORKER
from seamark._base.patching import after_call, before_call, patch
from seamark._base.user_code import HOOKED_FILES, SEAMARK, is_users_file
from seamark._worker import launched, script_handlers
from seamark._worker.hook_errors import contained
from seamark._worker.outage_report import report_if_outage
from seamark._worker.step_hooks import timed
from seamark.integrations._core.seeding import adopt_seed
from seamark.integrations.own_loops import original_code, packages
from seamark.integrations.own_loops.rewriting import Site, rewritten
from seamark.integrations.runs import file_hooks, loggers
from seamark.integrations.runs.run import RUN

if TYPE_CHECKING:
    from seamark.integrations.own_loops.tracker import Tracker

cold: set[str] = set()
"""The names of the loop sites that turned out not to train. They run without tracking."""
sites: dict[str, Site] = {}
optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
"""All live optimizers that this process has created."""

_script: tuple[int, int] | None = None
"""The process and the thread that run the script, once it has imported torch."""
_tracker: Tracker | None = None


def is_compiling() -> bool:
    """Returns False. This placeholder is later replaced by torch's function, which the compiler recognizes."""
    return False


def loop(site: str, iterable: Callable[[], Any]) -> Any:
    """Returns the iterable for an instrumented loop: a tracked one if it may train, otherwise the original."""
    # In a function that the compiler has given up, it may still trace this one.
    if is_compiling():
        return iterable()
    if _is_script() and site in sites:
        return tracker().enter(sites[site], iterable)
    if _script is None or _script[0] != os.getpid():
        cold.add(site)
    return iterable()


def call(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls the function that the script names ``iter`` or ``next``, tracking the iterator's position if needed."""
    if is_compiling() or _tracker is None or not _tracker.is_following or not _is_script():
        return function(*arguments)
    return _tracker.iterators.call(function, *arguments)


def _is_script() -> bool:
    return _script == (os.getpid(), threading.get_ident()) and not _is_under_compiler()


def _is_under_compiler() -> bool:
    """Returns False.

    This placeholder is later replaced by a check that also detects functions which ``torch.compile`` could not capture
    whole.
    """
    return False


def tracker() -> Tracker:
    """Returns this process's loop tracker, creating it on first use. Call it only after torch is imported."""
    global _tracker
    if _tracker is None:
        from seamark.integrations.own_loops.tracker import Tracker

        _tracker = Tracker(cold, sites, optimizers)
    return _tracker


# --- the installation --------------------------------------------------------------------------------------


def install() -> None:
    """Installs the import hooks that instrument the user's modules, and installed modules that may train."""
    loader: Any = importlib.machinery.SourceFileLoader
    get_code = loader.get_code

    def get_rewritten_code(loader: Any, name: str) -> Any:
        try:
            # So Python reports errors, and writes the .pyc file of the plain code.
            code = get_code(loader, name)
        except SyntaxError as error:
            raise error.with_traceback(None) from None
        if code is None or not (is_users_file(code.co_filename) or packages.may_train(code)):
            return code
        return with_hooks(code, loader.get_data(loader.path), name)

    def get_rewritten_script(*arguments: Any) -> Any:
        """Instruments a script for ``runpy.run_path``, whose helper's signature varies between Python versions."""
        found = get_script(*arguments)
        code = found if isinstance(found, CodeType) else found[0]
        with contextlib.suppress(OSError), open(code.co_filename, "rb") as file:
            code = with_hooks(code, file.read(), "__main__")
        return code if isinstance(found, CodeType) else (code, *found[1:])

    get_script = vars(runpy)["_get_code_from_file"]
    loader.get_code, vars(runpy)["_get_code_from_file"] = get_rewritten_code, get_rewritten_script
    AfterImport("torch", _watch_torch).install()
    AfterImport("multiprocessing.process", _watch_processes).install()
    AfterImport("safetensors.torch", _watch_safetensors).install()
    original_code.install()
    loggers.install()
    script_handlers.install()


def with_hooks(code: CodeType, source: bytes, module: str) -> CodeType:
    """Returns instrumented code for a user's file or an installed module that may train, otherwise ``code``."""
    if is_own := is_users_file(path := code.co_filename):
        RUN.add_source(path, source)
    elif not packages.may_train(code):
        return code
    # The file may have changed meanwhile, or be nested too deeply.
    with contained(), contextlib.suppress(SyntaxError, ValueError, RecursionError):
        new, found = (rewritten if is_own else packages.rewritten)(source, path, module)
        sites.update({site.name: site for site in found})
        if new:
            original_code.BY_FILE[path] = code
            HOOKED_FILES.add(path)
            return new
    return code


def begin_script(command: Sequence[str]) -> None:
    """Opens the run and installs the file hooks, before the script starts.

    Python programs that the script launches also get the hooks, because they may be ranks.
    """
    RUN.open(command)
    adopt_seed(RUN.seed)
    file_hooks.install()
    startup, paths = os.path.dirname(SEAMARK) + STARTUP_DIRECTORY, os.environ.get("PYTHONPATH", "")
    if WORKER in os.environ and startup not in paths.split(os.pathsep):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (startup, paths)))


@contextlib.contextmanager
def running_script(command: Sequence[str]) -> Iterator[None]:
    """Wraps the script's execution: opens the run first, and exits with an error code if it remains unfinished."""
    begin_script(command)
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            RUN.is_unfinished = True
            _hide_own_frames()
            # A script may go on after one of its helper programs has failed.
            if RUN.trainings or RUN.saved or COMMAND in os.environ or not launched.is_below_launcher():
                _report_if_outage(error)
            raise
    if code := RUN.exit_code():
        sys.exit(code)


def _report_if_outage(error: BaseException) -> None:
    if RUN.pid == os.getpid():
        is_resumed = RUN.has_state and any(each.job != RUN.record.job for each in RUN.saved)
        report_if_outage(error, RUN.directory if is_resumed else "")


def _watch_processes() -> None:
    """Patches ``multiprocessing`` so that the end of a child's target function counts as the end of the script."""
    module, name = sys.modules["multiprocessing.process"], "_bootstrap"
    run, run_target = getattr(module.BaseProcess, name), module.BaseProcess.run

    def run_and_remove_state(*arguments: Any, **named: Any) -> Any:
        code = run(*arguments, **named)
        # A child of mp.spawn ends with 0 also when it is interrupted, because its parent has died.
        RUN.is_unfinished |= code != 0 or not module.parent_process().is_alive()
        if RUN.trainings and not RUN.is_unfinished:
            code = RUN.exit_code()
            RUN.finish()
        return code

    def run_and_report_outage(process: Any) -> None:
        try:
            run_target(process)
        except BaseException as error:
            # The parent may be ended before it raises the error again, or may raise that of another rank.
            if RUN.trainings or RUN.saved:
                _report_if_outage(error)
            raise

    patch(module.BaseProcess, name, run_and_remove_state)
    patch(module.BaseProcess, "run", run_and_report_outage)


def _join_group(store: Any, ranks: int) -> None:
    """Shares the saved loops with a new process group, and enables the hooks in a forked child.

    The hooks stay off until a child creates a process group, so that DataLoader workers are unaffected.
    """
    global _script, _tracker
    if _script and _script[0] != os.getpid() and WORKER in os.environ:
        _script, _tracker = (os.getpid(), threading.get_ident()), None
        cold.clear()
        RUN.follow_fork()
    if RUN.pid:
        RUN.offer(store, ranks)


def _watch_safetensors() -> None:
    file_hooks.watch_saves(sys.modules["safetensors.torch"], "save_file", "filename")
    file_hooks.watch_loads(sys.modules["safetensors.torch"], "load_file", "filename")


def _watch_torch() -> None:
    global _script, is_compiling, _is_under_compiler
    import torch
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from seamark._torch import hooks
    from seamark._torch.group import after_each_default_group

    @timed
    def before_update(optimizer: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if _script == (os.getpid(), threading.get_ident()):
            try:
                tracker().before_update(optimizer, has_closure=any(map(callable, (*arguments, *named.values()))))
            except Exception:
                with contained():
                    raise

    def before_scaled_update(scaler: Any, optimizer: Any, *_: object, **__: object) -> None:
        """Counts ``GradScaler.step`` as an update, as even an overflow changes the scale and the data position."""
        if not is_compiling() and _is_script() and scaler.is_enabled() and hasattr(optimizer, "param_groups"):
            before_update(optimizer, (), {})

    def before_backward(outputs: Any) -> None:
        if _script and _script[0] == os.getpid() and (_tracker is None or _tracker.needs_backward_passes):
            with contained():
                tracker().before_backward(outputs, is_in_script=_is_script())

    _script = os.getpid(), threading.main_thread().ident or 0
    is_compiling, _is_under_compiler = torch.compiler.is_compiling, hooks.compiler_callback
    cold.clear()
    register_optimizer_step_pre_hook(hooks.never_compiled(before_update))
    before_call(torch.amp.GradScaler, "step", before_scaled_update)
    hooks.before_each_backward(before_backward)
    after_call(torch.optim.Optimizer, "__init__", optimizers.add)
    # The tracker watches all loaders, also those that begin a pass before the first loop.
    after_call(torch.utils.data.DataLoader, "__init__", lambda _: _is_script() and tracker())
    after_each_default_group(_join_group)
    file_hooks.watch_saves(torch, "save", "f")
    file_hooks.watch_loads(torch, "load", "f")


def _hide_own_frames() -> None:
    """Installs an exception hook that hides Seamark's frames, so that a loader's error has its usual traceback."""
    report = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        shown = without_own_frames(frames)
        report(kind, error.with_traceback(shown), shown)

    sys.excepthook = excepthook


def without_own_frames(frames: TracebackType | None) -> TracebackType | None:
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
    shown = None
    for each in reversed(kept + [each for each in own if "own_loops" not in each.tb_frame.f_code.co_filename]):
        shown = TracebackType(shown, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return shown
