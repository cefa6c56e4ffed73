"""Detects the death of a worker as early as the kernel allows.

The kernel reports the exit of a process only after it has freed the memory. The threads end before that. So the watch
waits for the process, and for the canary threads that the worker's progress page names. The end of a thread alone
proves nothing, because an exec ends threads too. The watch then checks the kernel's flags of the process. It does not
reap the process: the fork server does, and reports the exit status.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import select
import time
from collections.abc import Callable
from typing import Literal

from seamark._base.system_calls import pidfd_open
from seamark._worker.activity.progress import ProgressPage
from seamarkd.agent.keeper.base import processes

log = logging.getLogger(__name__)

How = Literal["canary", "pidfd"]

# pidfd_open(2): PIDFD_THREAD is O_EXCL. Linux has it since 6.9; older kernels return EINVAL.
_PIDFD_THREAD = os.O_EXCL
# Enough of /proc/PID/stat for its third field, the state: the second one is a name of at most 64 bytes.
_STATE_BYTES = 128
# A killed main thread is marked as exiting after microseconds, or later on a busy host. If the process is not marked
# after the last pause, the canary has ended alone.
_CONFIRM_PAUSES = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032)

_thread_pidfds_missing = False


def is_dying(pid: int, pidfd: int) -> bool:
    """Whether the process is exiting or has exited. The pidfd guards against PID reuse."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0)) or processes.is_dying(pid)


class DeathWatch:
    """Monitors one worker and calls ``on_death`` once, as soon as the worker is certain to die.

    Args:
        pid: the worker's process id.
        pidfd: its pidfd. The watch keeps a duplicate.
        page: its progress page, which stays open until ``close``.
        on_death: called in the event loop with the first sign and its time (`time.monotonic`, seconds).

    Raises:
        OSError: there is no free file descriptor.
    """

    def __init__(self, pid: int, pidfd: int, page: ProgressPage, on_death: Callable[[How, float], None]) -> None:
        self._pid = pid
        self._page = page
        self._on_death = on_death
        self._loop = asyncio.get_running_loop()
        self._canaries: dict[int, int] = {}
        """Maps each canary's thread ID to its pidfd, or to -1 once the thread is no longer monitored."""
        self._timer: asyncio.TimerHandle | None = None
        self._warned = False
        self._closed = False
        self._process = os.dup(pidfd)
        try:
            # It is read four times a second, and opening it takes twice as long as reading it. This is the file of the
            # main thread: for the file of the process, the kernel adds up the times of all threads at each read.
            self._stat = os.open(f"/proc/{pid}/task/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        except (FileNotFoundError, ProcessLookupError):
            self._stat = -1
        self._loop.add_reader(self._process, self._die, "pidfd")

    @property
    def state(self) -> bytes:
        """The process state of proc_pid_stat(5). T: stopped by a signal; t: stopped by a debugger; empty: ended."""
        if self._stat < 0:
            return b""
        try:
            return os.pread(self._stat, _STATE_BYTES, 0).rpartition(b")")[2].split(maxsplit=1)[0]
        except ProcessLookupError:
            return b""

    def arm(self) -> bool:
        """Starts monitoring the canary threads listed in the progress page. Returns whether any is monitored.

        Call this whenever the page is polled: a worker registers its canaries some time after it starts, and registers
        new ones after an exec.
        """
        if self._closed:
            return False
        for thread_id in self._page.canaries:
            if thread_id not in self._canaries:
                self._watch(thread_id)
        return any(fd >= 0 for fd in self._canaries.values())

    def close(self) -> None:
        """Stops monitoring the worker without calling ``on_death``."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for thread_id in self._canaries:
            self._unwatch(thread_id)
        self._loop.remove_reader(self._process)
        os.close(self._process)
        if self._stat >= 0:
            os.close(self._stat)
            self._stat = -1

    def _watch(self, thread_id: int) -> None:
        global _thread_pidfds_missing
        if _thread_pidfds_missing:
            return
        try:
            fd = pidfd_open(thread_id, _PIDFD_THREAD)
        except ProcessLookupError:
            return
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            _thread_pidfds_missing = True
            log.warning(
                "this kernel has no pidfd for a thread (added in Linux 6.9): the agent detects the death of a "
                "worker only after its memory has been freed"
            )
            return
        # Checked after the pidfd was opened: from then on the pidfd can't stand for a later thread with this id.
        if _thread_group(thread_id) != self._pid:
            os.close(fd)
            return
        self._canaries[thread_id] = fd
        self._loop.add_reader(fd, self._canary_ended, thread_id)

    def _unwatch(self, thread_id: int) -> None:
        fd = self._canaries[thread_id]
        if fd >= 0:
            self._loop.remove_reader(fd)
            os.close(fd)
            self._canaries[thread_id] = -1

    def _canary_ended(self, thread_id: int) -> None:
        at = time.monotonic()
        self._unwatch(thread_id)
        if not self._page.goodbye:
            self._confirm(at, 0)

    def _confirm(self, at: float, attempt: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if is_dying(self._pid, self._process):
            self._die("canary", at)
        elif attempt < len(_CONFIRM_PAUSES):
            self._timer = self._loop.call_later(_CONFIRM_PAUSES[attempt], self._confirm, at, attempt + 1)
        elif not self._warned:
            self._warned = True
            log.warning("a canary thread of process %d ended and the process lives on", self._pid)

    def _die(self, how: How, at: float | None = None) -> None:
        try:
            # Before the clean-up: the restart of the other ranks waits for this call.
            self._on_death(how, time.monotonic() if at is None else at)
        finally:
            self.close()


def _thread_group(thread_id: int) -> int | None:
    try:
        with open(f"/proc/{thread_id}/status", "rb") as status:
            return next(int(line.split()[1]) for line in status if line.startswith(b"Tgid:"))
    except (FileNotFoundError, ProcessLookupError):
        return None
