"""The init process of a container whose command is one of Seamark's.

The kernel makes process 1 of a container the parent of all orphans, which stay zombies until it reaps them, and drops
signals to it for which it has no handler. So the command itself runs in a child of process 1.
"""

from __future__ import annotations

import contextlib
import os
import signal
from typing import NoReturn

SI_KERNEL = 128
"""siginfo_t: the signal comes from the terminal, which has sent it to the whole process group."""
FROM_TERMINAL = frozenset({signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGWINCH})
OF_THIS_PROCESS = frozenset(
    {
        *(signal.SIGKILL, signal.SIGSTOP, signal.SIGABRT, signal.SIGTRAP, signal.SIGSYS),
        *(signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL),
    }
)
"""Signals that cannot be blocked, or that report an error in the init process itself."""


def fork_below_init() -> None:
    """If this is PID 1, forks and returns in the child while the parent acts as init. Otherwise does nothing.

    Call it before any thread is started. Process 1 ends with the child's exit code, and all other processes of the
    container with it.
    """
    if os.getpid() != 1:
        return
    received = signal.valid_signals() - OF_THIS_PROCESS
    before = signal.pthread_sigmask(signal.SIG_BLOCK, received)
    child = os.fork()
    if child:
        _serve(child, received)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(child: int, received: set[signal.Signals]) -> NoReturn:
    """Passes signals on to the child, and reaps all processes, until the child has ended."""
    while True:
        info = signal.sigwaitinfo(received)
        if info.si_signo == signal.SIGCHLD:
            _reap(child)
        elif info.si_code != SI_KERNEL or info.si_signo not in FROM_TERMINAL:
            os.kill(child, info.si_signo)


def _reap(child: int) -> None:
    """Reaps all processes that have ended. If the child is one of them, this process ends too."""
    # One SIGCHLD may stand for several processes.
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == child:
                code = os.waitstatus_to_exitcode(status)
                os._exit(code if code >= 0 else 128 - code)
            if pid == 0:
                return
