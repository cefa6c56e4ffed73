"""Handles SIGTERM and runs the ``seamark.on_preemption`` callback."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import FrameType

from seamark._base.exceptions import RestartInterrupt, system_exit
from seamark._worker.activity.steps import STEPS
from seamark._worker.connection.notices import tell_user
from seamark._worker.user_stops import ask_for_sigterm

EXIT_CODE = 143
"""128 + SIGTERM, as a shell reports it."""

log = logging.getLogger("seamark")
_sigterm_received = False
_handler_installed = False
_fork_hook_installed = False
_has_asked_for_sigterm = False
_save: Callable[[], object] | None = None
_call_at_ping: Callable[[Callable[[], None]], None] | None = None
_atomic: Callable[[], AbstractContextManager[None]] = nullcontext
_handler_before: Callable[[int, FrameType | None], object] | None = None
_entered: list[AbstractContextManager[None]] = []
"""The atomic block in which the process saves and exits. It is never left, so that no restart interrupts the exit."""


def on_preemption(save: Callable[[], object]) -> None:
    """Register a callback that saves an emergency checkpoint when this process is preempted (receives SIGTERM).

    ``save`` is called once, in the main thread, at the first ``call.ping()`` after SIGTERM. The process then exits with
    code 143. Restarts do not interrupt the callback, but the agent kills the process after 30 s, or after the time that
    the cloud's preemption notice allows.

    A rank that is blocked in a collective with a rank that has already exited can't save. If your state is sharded,
    have the ranks decide together by passing ``preempted()`` through an ``all_reduce``.

    Call this function in the main thread. Calling it again replaces ``save``. If the script has its own SIGTERM
    handler, that handler runs first. From this call on, Ctrl-C in ``seamark run`` also sends SIGTERM.

    Args:
        save: writes the checkpoint, for example with ``seamark.checkpoints.save``.

    Raises:
        RuntimeError: the first call was not made in the main thread.
    """
    global _save
    _install_handler()
    ask_for_sigterm()
    _save = save
    _schedule()


def preempted() -> bool:
    """Return whether this process has received SIGTERM.

    Use this in a loop that saves a checkpoint and exits by itself. Call it once before the loop: the first call
    installs a signal handler, after which SIGTERM no longer terminates the process, and Ctrl-C in ``seamark run``
    also sends SIGTERM.

    Raises:
        RuntimeError: the first call was not made in the main thread.
    """
    global _has_asked_for_sigterm
    if not _has_asked_for_sigterm:
        _has_asked_for_sigterm = True
        ask_for_sigterm()
    return defer_sigterm()


def defer_sigterm() -> bool:
    """Like `preempted`, but leaves Ctrl-C as it is. Use it in loops whose snapshots outlive the process."""
    _install_handler()
    return _sigterm_received


def has_sigterm() -> bool:
    """Returns whether this process received SIGTERM. Unlike ``preempted()``, it installs no signal handler."""
    return _sigterm_received


def end_at_sigterm() -> None:
    """Undoes ``preempted()``, so that SIGTERM terminates the process again, even if it was already received.

    If the script has called ``on_preemption``, nothing changes. Its own handler does not get the signal again.
    """
    if _save is None and _handler_installed and threading.current_thread() is threading.main_thread():
        _remove_handler()
        if _sigterm_received and _handler_before is None:
            os.kill(os.getpid(), signal.SIGTERM)


def attach(
    ping_hook: Callable[[Callable[[], None]], None] | None, atomic: Callable[[], AbstractContextManager[None]]
) -> None:
    """Connects the preemption callback to the running loop.

    ``ping_hook`` schedules its argument for the next ping, and ``atomic`` defers restarts.
    """
    global _call_at_ping, _atomic
    _call_at_ping, _atomic = ping_hook, atomic
    _schedule()


def _install_handler() -> None:
    global _handler_installed, _handler_before, _fork_hook_installed
    if _handler_installed:
        return
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("call seamark.on_preemption() or preempted() in the main thread first: signals arrive there")
    handler = signal.signal(signal.SIGTERM, _on_sigterm)
    _handler_before = handler if callable(handler) else None
    _handler_installed = True
    # A forked child with this handler could not be terminated.
    if not _fork_hook_installed:
        os.register_at_fork(after_in_child=_remove_handler)
        _fork_hook_installed = True


def _remove_handler() -> None:
    global _handler_installed
    if _handler_installed and signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, _handler_before or signal.SIG_DFL)
    _handler_installed = False


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    global _sigterm_received
    _sigterm_received = True
    STEPS.wake()
    _schedule()
    if _save is not None and _call_at_ping is None:
        log.warning(
            "SIGTERM: the on_preemption() callback waits for a ping(), but no wrapped function or tracked loop "
            "is running. Any other loop has to check seamark.preempted() and save by itself"
        )
    if _handler_before is not None:
        _handler_before(number, frame)


def _schedule() -> None:
    if _sigterm_received and _save is not None and _call_at_ping is not None:
        _call_at_ping(_save_and_exit)


def _save_and_exit() -> None:
    if threading.current_thread() is not threading.main_thread():
        _schedule()
        return
    block = _atomic()
    try:
        block.__enter__()
    except BaseException:
        # A fault has ended the iteration, and its state may be wrong. The next one saves.
        _schedule()
        raise
    _entered.append(block)
    log.warning("this host is being preempted (SIGTERM): saving a checkpoint")
    try:
        assert _save is not None
        _save()
    except (Exception, RestartInterrupt) as error:
        log.exception("the checkpoint could not be saved")
        tell_user(f"the on_preemption() callback has failed, and its state is not saved: {error!r}")
    raise system_exit(EXIT_CODE)
