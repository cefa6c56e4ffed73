"""Tags a process with a number, its mark, that all descendants inherit, so that they can be found and killed.

The mark is the soft limit of file locks (RLIMIT_LOCKS), which Linux keeps for each process and has not enforced since
2.4.25. It survives fork, exec, setsid, an empty environment and closed descriptors, and every process of the same user
can read it. `ulimit -x` shows it. The fork server and ``seamark.autorestart`` share this module.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import resource
import select
import signal

from .system_calls import pidfd_open, pidfd_send_signal

RLIMIT_LOCKS = 10
"""The resource number from include/uapi/asm-generic/resource.h. Python's `resource` has no constant for it."""
BIT = 1 << 62
"""The bit that is set in every mark, which makes marks larger than any limit that a user would set."""
MARKS = range(BIT, 2 * BIT)
"""The range of valid marks.

It excludes "unlimited", the usual limit of an unmarked process: -1 up to Python 3.14, and 2**64 - 1 from 3.15 on.
"""
LIFE_BITS = 22


def _carrier() -> int:
    """Returns the limit that carries the marks. gVisor can't set that of file locks, but has another unused one."""
    try:
        resource.prlimit(0, RLIMIT_LOCKS, resource.prlimit(0, RLIMIT_LOCKS))
    except OSError:
        return resource.RLIMIT_RSS
    return RLIMIT_LOCKS


CARRIER = _carrier()


def mark_of(door: str, slot: str, incarnation: str) -> int:
    """Returns the mark for one incarnation of a worker.

    Args:
        door: the agent's socket address. It is included because two agents on a host may have jobs of the same name.
        slot: the worker's slot, which includes the job name.
        incarnation: the random id of the worker process.
    """
    return BIT | _bits(f"{door}\0{slot}", 62 - LIFE_BITS) << LIFE_BITS | _bits(incarnation, LIFE_BITS)


def shell_mark(door: str, job: str) -> int:
    """Returns the mark for the shell of a job's command, which outlives the workers. ``door`` is as in `mark_of`."""
    return mark_of(door, f"{job}\0shell", "")


def new_mark() -> int:
    """Returns a random mark, for a process that no agent has started."""
    return BIT | int.from_bytes(os.urandom(8), "big") >> 2


def slot_of(mark: int) -> int:
    """Returns the high bits of a mark, which are equal for all workers of one slot."""
    return mark >> LIFE_BITS


def put_mark(pid: int, mark: int) -> None:
    """Mark a process. Processes that it has started before are not marked.

    Raises:
        OSError, ValueError: the hard limit of file locks is below the mark.
    """
    _, hard = resource.prlimit(pid, CARRIER)
    resource.prlimit(pid, CARRIER, (mark, hard))


def mark_on(pid: int) -> int:
    """The mark of a process; 0 if it has none, has ended, or belongs to another user."""
    try:
        soft, _ = resource.prlimit(pid, CARRIER)
    except (ProcessLookupError, PermissionError):
        return 0
    return soft if soft in MARKS else 0


def marked() -> dict[int, int]:
    """Every marked process of this host, zombies included: pid → mark."""
    # Inlined instead of calling mark_on, for speed: the replacement of a worker waits for this.
    found = {}
    for name in os.listdir("/proc"):
        if name.isdecimal():
            try:
                soft, _ = resource.prlimit(int(name), CARRIER)
            except (ProcessLookupError, PermissionError):
                continue
            if soft in MARKS:
                found[int(name)] = soft
    return found


def kill_marked(mark: int) -> list[int]:
    """Kills all processes with this mark, and returns the pids of the ones that were still running."""
    running = []
    for pid in (pid for pid, found in marked().items() if found == mark):
        with contextlib.suppress(OSError):
            if _kill(pid):
                running.append(pid)
    return running


def _kill(pid: int) -> bool:
    """Sends SIGKILL to a process, and returns whether it has yet to exit.

    The result is also True for a running process that can't be killed because it has changed its user.
    """
    pidfd = pidfd_open(pid)
    try:
        with contextlib.suppress(PermissionError):
            pidfd_send_signal(pidfd, signal.SIGKILL)
        # The descriptor is readable once all threads have ended. A process can be signalled until it is reaped.
        end = select.poll()
        end.register(pidfd, select.POLLIN)
        return not end.poll(0)
    finally:
        os.close(pidfd)


def _bits(text: str, count: int) -> int:
    digest = hashlib.blake2b(text.encode(errors="surrogateescape"), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> (64 - count)
