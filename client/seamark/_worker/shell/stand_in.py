"""Lets a Python program of a shell script be restarted without the shell's knowledge.

At its startup, the interpreter forks. The child runs the program. The parent is its *stand-in*: it keeps the shell's
pipes open, passes on signals and the exit status, and forks again after a failure.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import signal
import stat
import traceback

from seamark._base.environment import SHELL, STAND_IN
from seamark._base.marks import put_mark
from seamark._base.proc import catches, parent_pid
from seamark._worker.host import launched
from seamark._worker.shell.link import USER_SIGNALS, HolderLink, ProgramBegan, ProgramEnded, ProgramTurn, exit_as

PR_SET_PDEATHSIG = 1
PASSED_ON = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}


def fork_program() -> None:
    """Returns in the process that has to run the program. Call it during interpreter startup."""
    address = os.environ.pop(SHELL)
    offsets = _input_offsets()
    try:
        holder = HolderLink.connect(address)
        turn = holder.ask(ProgramBegan(can_restart=offsets is not None))
    except OSError:
        return
    if turn is None:
        return
    os.environ[STAND_IN] = f"{os.getpid()} {address}"
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)
    # SIGCHLD must not be ignored, and the worker sends the others only to a process with a handler.
    handlers = {number: signal.signal(number, lambda *_: None) for number in (signal.SIGCHLD, *USER_SIGNALS)}
    try:
        _fork_for_each_turn(holder, turn, offsets or {})
    except Exception:
        # The caller would go on to run the program.
        traceback.print_exc()
        exit_as(os.EX_OSERR)
    holder.close()
    for number, handler in handlers.items():
        signal.signal(number, handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _fork_for_each_turn(holder: HolderLink, turn: ProgramTurn, offsets: dict[int, int]) -> None:
    """Returns only in a child."""
    environ = dict(os.environ)
    turn.apply()
    at_start = launched.rank_sets()
    while child := _fork(turn.mark):
        status = _wait_for(child, turn.worker)
        try:
            turn = holder.ask(ProgramEnded(status))
        except OSError:
            exit_as(status)
        if turn is None:
            exit_as(status)
        # These signals were meant for the program that has ended.
        while signal.sigtimedwait(PASSED_ON, 0):
            pass
        os.environ.clear()
        os.environ.update(environ)
        turn.apply()
        for descriptor, offset in offsets.items():
            os.lseek(descriptor, offset, os.SEEK_SET)
        if turn.has_trained:
            launched.continue_from(at_start)


def _input_offsets() -> dict[int, int] | None:
    """Returns the offsets of the inherited files that the program may read, or None if it may read a pipe.

    The job's own standard input does not count, because no restart can get back what was read from it.
    """
    offsets = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY or _is_input_of_job(descriptor):
                continue
            mode = os.fstat(descriptor).st_mode
            if stat.S_ISFIFO(mode):
                return None
            if stat.S_ISREG(mode):
                offsets[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return offsets


def _is_input_of_job(descriptor: int) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/{os.getsid(0)}/fd/0"))
    return False


def _fork(mark: int) -> int:
    """Forks a child that has ``mark``, and that ends if this process is killed."""
    parent = os.getpid()
    child = os.fork()
    if not child:
        put_mark(os.getpid(), mark)
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:
            exit_as(-signal.SIGKILL)
    return child


def _wait_for(child: int, worker: int) -> int:
    """Passes signals on to ``child`` until it ends, and returns its status."""
    # The other signals of the worker and the fork server reach the child too. A second Ctrl-C would end its cleanup.
    of_job = {worker, parent_pid(worker)}
    while True:
        received = signal.sigwaitinfo(PASSED_ON)
        number = received.si_signo
        if number == signal.SIGCHLD:
            pid, status = os.waitpid(child, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
        elif received.si_pid not in of_job or (number in USER_SIGNALS and catches(child, number)):
            os.kill(child, number)
