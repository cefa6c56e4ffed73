"""Reports a rank's thread stacks and current location before a hang ends its iteration.

The monitor thread starts this, whatever the main thread does. Another thread writes the stacks, and the monitor thread
waits for it only briefly, so that a blocked log or driver does not delay the restart.

While native code holds the interpreter's lock, no Python runs. For that case ``faulthandler`` is registered for a
signal. Its handler is written in C and writes the stacks to a file in memory, which the agent reads
(``seamarkd.agent.actions.hang_stacks``).
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType

from seamark._base.shown_paths import job_directory
from seamark._base.system_calls import memfd_create
from seamark._protocol.messages import Joined, Whereabouts
from seamark._torch import background
from seamark._torch.distributed import last_collectives
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.hangs.callstack import StackFrame, collective, in_users_code
from seamark._worker.hangs.frames import main_frame

STACKS_SIGNAL = signal.SIGRTMIN + 8
PATIENCE = 0.25
"""Seconds that the caller of ``explain`` waits."""
MAX_CALLS = 20
MAX_GROUPS = 200
STDERR = 2


class StacksOnSignal:
    """Lets the agent get this process's stacks by a signal, unless the script uses that signal itself.

    Args:
        page: this worker's page, which names the signal and the file.
    """

    def __init__(self, page: ProgressPage) -> None:
        self._page = page
        self._file = -1
        if page.shared and not _is_handled(STACKS_SIGNAL):
            self._file = memfd_create("seamark-stacks")
            fcntl.fcntl(self._file, fcntl.F_SETFL, os.O_APPEND)
            faulthandler.register(STACKS_SIGNAL, file=self._file, all_threads=True, chain=False)
            page.stacks = (STACKS_SIGNAL, self._file)

    @property
    def registered(self) -> bool:
        """Whether the stack dump handler is installed, which requires that the signal was unused."""
        return self._file >= 0

    def check(self) -> None:
        """Stops advertising the stack dump signal if the script has since installed its own handler for it."""
        if self._file >= 0 and signal.getsignal(STACKS_SIGNAL) is not signal.SIG_DFL:
            self._page.stacks = (0, 0)

    def close(self) -> None:
        """Unregisters the stack dump handler, unless the script has replaced it, and closes the dump file."""
        self.check()
        if self._file < 0:
            return
        if self._page.stacks[0]:
            self._page.stacks = (0, 0)
            faulthandler.unregister(STACKS_SIGNAL)
        os.close(self._file)
        self._file = -1


def log_crashes() -> None:
    """Enables ``faulthandler`` tracebacks for native crashes, unless the script handles SIGSEGV or SIGABRT itself."""
    if not (_is_handled(signal.SIGSEGV) or _is_handled(signal.SIGABRT)):
        faulthandler.enable(STDERR, all_threads=False)


def offer_stacks(page: ProgressPage) -> None:
    """Lets the agent request stack dumps from a script that does not use the wrapper.

    A dedicated thread receives the signal, so that it does not interrupt the script's system calls.
    """
    if StacksOnSignal(page).registered:
        threading.Thread(target=_take_signal, args=(page,), name="seamark-stacks-signal", daemon=True).start()


def _take_signal(page: ProgressPage) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - {STACKS_SIGNAL})
    page.turn(threading.get_native_id(), uses_gpu=False)
    os.read(os.eventfd(0, os.EFD_CLOEXEC), 8)


def explain(why: str, rank: int, tell: Callable[[Whereabouts], None]) -> None:
    """Writes the stacks of all threads to this rank's log, and passes the rank's location to ``tell``.

    It takes ``PATIENCE`` at most, so ``tell`` may be called after it has returned.
    """

    def run() -> None:
        calls = _calls()
        tell(_whereabouts(rank, calls))
        _write("".join([f"seamark: rank {rank}: {why}; all threads, innermost calls first:\n", *map(_printed, calls)]))

    thread = threading.Thread(target=run, name="seamark-stacks", daemon=True)
    thread.start()
    thread.join(PATIENCE)


def in_collective() -> bool:
    """Whether the main thread is within a function of ``torch.distributed``."""
    return bool(collective(main_calls()))


def main_calls() -> list[StackFrame]:
    """Returns the main thread's stack frames, innermost first."""
    return _calls_of(main_frame())


def helper_calls() -> list[list[StackFrame]]:
    """Returns the stacks of the threads that work for the main thread now: autograd's, and busy ``Background`` ones."""
    started = {thread.ident for thread in threading.enumerate() if not isinstance(thread, threading._DummyThread)}
    found = []
    for ident, frame in sys._current_frames().items():
        calls = _calls_of(frame)
        if ident not in started or any(call.file == background.__file__ for call in calls[1:]):
            found.append(calls)
    return found


def _calls() -> list[tuple[threading.Thread | None, list[StackFrame]]]:
    """Returns the stack of each thread except Seamark's own, main thread first."""
    threads = {thread.ident: thread for thread in threading.enumerate()}
    main = threading.main_thread()
    found = []
    for ident, frame in sys._current_frames().items():
        thread = threads.get(ident)
        if thread is not None and thread.name.startswith("seamark-"):
            continue
        found.append((thread, _calls_of(frame)))
    return sorted(found, key=lambda entry: entry[0] is not main)


def _calls_of(frame: FrameType | None) -> list[StackFrame]:
    calls = []
    while frame is not None:
        code = frame.f_code
        calls.append(StackFrame(code.co_filename, frame.f_lineno or code.co_firstlineno, code.co_qualname))
        frame = frame.f_back
    return calls


def _printed(entry: tuple[threading.Thread | None, list[StackFrame]]) -> str:
    thread, calls = entry
    name = thread.name if thread is not None else "a thread that Python did not start"
    lines = [f'  File "{call.file}", line {call.line}, in {call.function}\n' for call in calls]
    return "".join([f"Thread {name}:\n", *lines])


def _whereabouts(rank: int, calls: list[tuple[threading.Thread | None, list[StackFrame]]]) -> Whereabouts:
    main = next((each for thread, each in calls if thread is threading.main_thread()), [])
    here = job_directory()
    stack = [call.told(here) for call in in_users_code(main)]
    joined = {group: Joined(*last) for group, last in last_collectives(MAX_GROUPS).items()}
    return Whereabouts(rank, stack[:MAX_CALLS], collective(main), joined)


def _write(text: str) -> None:
    data = text.encode(errors="backslashreplace")
    # If the disk is full or the pipe closed, the restart goes on without the stacks in the log.
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(STDERR, data) :]


def _is_handled(signum: int) -> bool:
    """Whether the process handles or ignores the signal, also from C."""
    with open("/proc/self/status") as status:
        masks = [int(line.split()[1], 16) for line in status if line.startswith(("SigCgt:", "SigIgn:"))]
    return any(mask >> (signum - 1) & 1 for mask in masks)
