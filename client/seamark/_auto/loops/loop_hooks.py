"""The hooks that instrumented loops call.

This module imports neither torch nor numpy. Before torch is imported, and in any other process or thread, each
hook behaves like the script's original code.
"""

from __future__ import annotations

import functools
import itertools
import operator
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from itertools import repeat as repeat
from types import GeneratorType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from seamark._auto.hooks import file_hooks
from seamark._auto.loops import headers
from seamark._auto.loops.rewriting import Site
from seamark._auto.run.script_run import current_run
from seamark._base.environment import WORKER
from seamark._base.patching import after_call, before_call
from seamark._worker.errors.hook_errors import contained

if TYPE_CHECKING:
    from seamark._auto.loops.tracker import Tracker
    from seamark._torch.hooks import BackwardHook

cold: set[str] = set()
"""The names of the loop sites that turned out not to train. They run without tracking."""
sites: dict[str, Site] = {}
optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
"""All live optimizers that this process has created."""

_LENT = frozenset({GeneratorType, enumerate, zip, map, filter, itertools.chain, itertools.cycle, itertools.islice})
"""The classes of iterators that don't know their own position, and have nothing but items to offer to a loop."""

_script: tuple[int, int] | None = None
"""The process and the thread that run the script, once it has imported torch."""
_tracker: Tracker | None = None
_backward_hook: BackwardHook


class _Hooks(ModuleType):
    """The type of this module, which a function's globals refer to when cloudpickle saves it by value."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as hooks that do nothing, and that load without Seamark."""
        inactive = {"is_compiling": functools.partial(bool, 1), "call": operator.call, "repeat": repeat}
        return SimpleNamespace, (), inactive


sys.modules[__name__].__class__ = _Hooks


def is_compiling() -> bool:
    """Returns False. This placeholder is later replaced by torch's function, which the compiler recognizes."""
    return False


def enter_loop(site: str) -> bool:
    """Returns whether a loop is tracked, because it may train. If so, the script calls `resume_loop` next."""
    # In a function that the compiler has given up, it may still trace this one.
    if is_compiling():
        return False
    if _is_script() and site in sites:
        return tracker().enter(sites[site], sys._getframe(1))
    if _script is None or _script[0] != os.getpid():
        cold.add(site)
    return False


def resume_loop(header: str, closure: Callable[[], object] | None = None) -> Iterable[Any] | None:
    """Returns the iterable for a loop that has a saved state. Otherwise the script calls `before_header` next.

    The arguments are those of ``headers.evaluate``.
    """
    return tracker().resume(functools.partial(headers.evaluate, sys._getframe(1), header, closure))


def before_header() -> Callable[[Any], Iterable[Any]]:
    """Returns the function that takes the value of the loop's header, and gives the iterable for the statement."""
    return tracker().before_header()


def call(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls what the script names ``iter``, ``next`` or ``__next__``, tracking the iterator's position if needed."""
    # This may run at every step, so it does not call _is_script.
    if is_compiling() or _tracker is None or not (_tracker.levels or function is iter):
        return function(*arguments)
    if _script != (os.getpid(), threading.get_ident()) or _is_under_compiler():
        return function(*arguments)
    if not _tracker.levels:
        return _tracker.iterators.call_in_setup(function, *arguments)
    return _tracker.iterators.call(function, *arguments)


def lend(iterable: Any, site: str) -> Any:
    """Returns ``iterable``, or an iterator that counts its items. ``site`` names the loop whose header has it."""
    is_lent = type(iterable) in _LENT or type(iterable).__module__ in ("csv", "_csv")
    if not is_lent or _tracker is None or not _tracker.levels or not _is_script():
        return iterable
    return _tracker.lend(iterable, site)


def _is_script() -> bool:
    is_main_thread = _script == (os.getpid(), threading.get_ident())
    # A spare process imports packages before it has a script.
    return is_main_thread and current_run() is not None and not _is_under_compiler()


def _is_under_compiler() -> bool:
    """Returns False.

    This placeholder is later replaced by a check that also detects functions which ``torch.compile`` could not capture
    whole.
    """
    return False


def tracker() -> Tracker:
    """Returns this process's loop tracker, creating it on first use. The script must have imported torch."""
    global _tracker
    if _tracker is None:
        from seamark._auto.loops.tracker import Tracker
        from seamark._state.census import handovers
        from seamark._worker.activity.updates import UPDATES

        run = current_run()
        assert run is not None
        # The census begins at the first update, when the first step has taken its batch already.
        handovers.install()
        _tracker = Tracker(run, cold, sites, optimizers, _backward_hook, _script)
        UPDATES.listen(_tracker.on_optimizer_step, in_compiled_code=True)
    return _tracker


def report_update(optimizer: Any) -> None:
    """Reports an update that torch's optimizer hook may not see, because a loss scaler may skip it."""
    if _is_script():
        with contained():
            tracker().before_update(optimizer)


def _create_tracker() -> None:
    if not is_compiling() and _is_script():
        with contained():
            tracker()


def _join_group(store: Any, ranks: int) -> None:
    """Shares the saved loops with a new process group, and enables the hooks in a forked child.

    The hooks stay off until a child creates a process group, so that DataLoader workers are unaffected.
    """
    global _script, _tracker
    run = current_run()
    if run is None:
        return
    if _script and _script[0] != os.getpid() and WORKER in os.environ:
        _script, _tracker = (os.getpid(), threading.get_ident()), None
        cold.clear()
        _backward_hook.is_enabled = True
        run.follow_fork()
    run.offer(store, ranks)


def watch_torch() -> None:
    """Installs the hooks in torch that find a training loop. Call it when the script has imported torch."""
    global _script, _backward_hook, is_compiling, _is_under_compiler
    import torch

    from seamark._torch import hooks
    from seamark._torch.group import after_each_default_group

    def note_optimizer(optimizer: Any) -> None:
        optimizers.add(optimizer)
        if run := current_run():
            run.position.has_optimizer = True
        _create_tracker()

    def before_scaled_update(scaler: Any, optimizer: Any, *_: object, **__: object) -> None:
        """Counts ``GradScaler.step`` as an update, as even an overflow changes the scale and the data position."""
        if not is_compiling() and scaler.is_enabled() and hasattr(optimizer, "param_groups"):
            report_update(optimizer)

    def before_backward(outputs: Any) -> None:
        if _script and _script[0] == os.getpid() and current_run():
            with contained():
                tracker().before_backward(outputs, is_in_script=_is_script())

    _script = os.getpid(), threading.main_thread().ident or 0
    is_compiling, _is_under_compiler = torch.compiler.is_compiling, hooks.compiler_callback
    cold.clear()
    before_call(torch.amp.GradScaler, "step", before_scaled_update)
    _backward_hook = hooks.BackwardHook(before_backward)
    after_call(torch.optim.Optimizer, "__init__", note_optimizer)
    # The tracker watches all loaders, also those that begin a pass before the first loop.
    after_call(torch.utils.data.DataLoader, "__init__", lambda _: _create_tracker())
    after_each_default_group(_join_group)
    file_hooks.watch_saves(torch, "save", "f")
    file_hooks.watch_loads(torch, "load", "f")
