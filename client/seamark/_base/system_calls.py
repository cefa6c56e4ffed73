"""The system calls that many builds of CPython lack: pidfds, files in memory, and their seals.

A Python that was built for an old C library, as conda-forge's are, lacks them on every kernel. So they are made through
ctypes, and in the same way on every Python. They raise ``OSError`` as those in ``os`` do.

The fork server runs in interpreters without Seamark and loads this file by path, so it imports only the standard
library.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os

OLDEST_KERNEL = "5.4"
"""The first Linux that has all of these calls."""

# These numbers are the same on all processors that torch runs on.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_P_PIDFD = 3
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS = 1033
_F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1, 2, 4

# None of the calls blocks, so they keep the interpreter's lock: to get it back could take milliseconds.
_libc = ctypes.PyDLL(None, use_errno=True)


def pidfd_open(pid: int, flags: int = 0) -> int:
    """A descriptor that stands for this process, and becomes readable when it has ended."""
    return _syscall(_PIDFD_OPEN, pid, flags)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    """Send a signal to the process. It can't reach a later process with the same id."""
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


def pidfd_wait(pidfd: int, options: int) -> os.waitid_result | None:
    """``os.waitid`` for the child that the pidfd stands for."""
    return os.waitid(_P_PIDFD, pidfd, options)


def memfd_create(name: str) -> int:
    """The descriptor of a new, empty file in memory. It is closed on exec."""
    if not hasattr(_libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "the C library is older than glibc 2.27")
    return _checked(_libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))


def sealed_memfd(name: str, size: int) -> int:
    """Creates an in-memory file sealed to a fixed size and returns its descriptor, which is closed on exec.

    The seal prevents truncation, which would kill readers of the mapping with SIGBUS.
    """
    fd = memfd_create(name)
    try:
        os.ftruncate(fd, size)
        fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)
    except OSError:
        os.close(fd)
        raise
    return fd


def why_unsupported() -> str | None:
    """Returns a message that names a system call missing on this host and the fix, or None if all are available."""
    call = "memfd_create"
    try:
        os.close(sealed_memfd("seamark-probe", 0))
        call = "pidfd_open"
        pidfd = pidfd_open(os.getpid())
        try:
            call = "pidfd_send_signal"
            pidfd_send_signal(pidfd, 0)
            call = "waitid(P_PIDFD)"
            # A kernel that has it answers ECHILD, because no process is its own child.
            pidfd_wait(pidfd, os.WEXITED | os.WNOHANG)
        finally:
            os.close(pidfd)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL):
            return (
                f"the system call {call} fails on this host ({error.strerror}, kernel {os.uname().release}): "
                f"use Linux {OLDEST_KERNEL} or newer, and in a container a seccomp profile that allows the call"
            )
    return None


def _syscall(*numbers: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, numbers)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
