"""Keeps DataLoader workers alive while their rank saves after SIGTERM.

systemd and Slurm send SIGTERM to every process of a job. torch's workers would die at once, and their rank would fail
before it has finished its step. So a worker waits for the end of its rank. When the rank itself terminates a worker, it
sends `TERMINATE` instead, for which the worker has torch's handler.
"""

from __future__ import annotations

import _thread
import ctypes
import functools
import multiprocessing
import os
import signal
import sys
import weakref
from collections.abc import Callable
from multiprocessing import popen_fork
from typing import Any

from torch.utils.data._utils import signal_handling

from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._base.patching import patch, replaced

TERMINATE = signal.SIGRTMIN + 9
IN_FORK_SERVER = "seamark._base.lasting_fork_server"
_SIGACTION_BYTES = 256
"""More than a ``struct sigaction`` has on any platform."""

_workers = weakref.WeakValueDictionary[int, popen_fork.Popen]()


def keep_workers_at_sigterm() -> None:
    """Patches ``multiprocessing`` so that this applies to each DataLoader worker that starts from now on."""
    original = popen_fork.Popen.__init__

    def start(child: popen_fork.Popen, process: Any) -> None:
        has_server = child.method == "forkserver"
        if has_server:
            _keep_fork_server()
        if getattr(getattr(process, "_target", None), "__name__", "") != "_worker_loop":
            original(child, process)
            return
        process._target = functools.partial(_run_worker, process._target)
        # A spawned worker imports for seconds before it has a handler. A server would pass the mask to all children.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [] if has_server else [signal.SIGTERM])
        try:
            original(child, process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _workers[child.pid] = child

    patch(popen_fork.Popen, "__init__", start)
    _redirect_sigterm()


def _keep_fork_server() -> None:
    """Makes a fork server that has yet to start ignore SIGTERM, because torch's workers exit with their parent."""
    forkserver = sys.modules["multiprocessing.forkserver"]
    if IN_FORK_SERVER not in (modules := forkserver._forkserver._preload_modules):
        forkserver._forkserver._preload_modules = [*modules, IN_FORK_SERVER]


def _redirect_sigterm() -> None:
    original = os.kill

    def kill(pid: int, number: int, /) -> None:
        worker = _workers.get(pid) if number == signal.SIGTERM else None
        original(pid, TERMINATE if worker and worker.returncode is None else number)

    patch(os, "kill", kill)


# --- in a worker -------------------------------------------------------------------------------------------


def _run_worker(loop: Callable[..., None], *arguments: Any, **named: Any) -> None:
    set_torch_handlers = signal_handling._set_worker_signal_handlers
    set_handler = signal.signal

    def set_handlers() -> None:
        set_torch_handlers()
        _copy_handler(signal.SIGTERM, TERMINATE)
        set_handler(signal.SIGTERM, _on_sigterm)
        signal.siginterrupt(signal.SIGTERM, False)
        os.register_at_fork(after_in_child=_end_waiting)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def set_own_handler(signalnum: int, handler: Any) -> Any:
        before = set_handler(signalnum, handler)
        if before is not _on_sigterm:
            return before
        # The script's handler gets the rank's SIGTERM too.
        set_handler(TERMINATE, lambda *_: signal.raise_signal(signal.SIGTERM))
        return signal.SIG_DFL

    with replaced(signal_handling, _set_worker_signal_handlers=set_handlers), replaced(signal, signal=set_own_handler):
        loop(*arguments, **named)


def _copy_handler(source: int, target: int) -> None:
    """Copies a handler that is written in C, which the module ``signal`` can't get."""
    sigaction = ctypes.CDLL(None).sigaction
    action = ctypes.create_string_buffer(_SIGACTION_BYTES)
    sigaction(source, None, action)
    sigaction(target, action, None)


def _end_waiting() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        _copy_handler(TERMINATE, signal.SIGTERM)


def _on_sigterm(*_: object) -> None:
    # The module threading has locks, which the interrupted code may hold.
    _thread.start_new_thread(_die_with_rank, ())


def _die_with_rank() -> None:
    if rank := multiprocessing.parent_process():
        rank.join(SAVE_TIMEOUT.read_or_default(os.environ))
    signal.raise_signal(TERMINATE)
