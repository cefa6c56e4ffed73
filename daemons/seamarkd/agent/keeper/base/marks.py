"""The mark of a worker: a number that every process it starts inherits.

The mark is the soft limit of file locks (RLIMIT_LOCKS), which Linux keeps for each process and has not enforced since
2.4.25. It survives fork, exec, setsid, an empty environment and closed descriptors, and every process of the same user
can read it. `ulimit -x` shows it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import resource

from .processes import stat_fields

RLIMIT_LOCKS = 10
"""include/uapi/asm-generic/resource.h; Python's `resource` has no name for it."""
BIT = 1 << 62
"""Set in every mark: no limit that a person sets is so high."""
MARKS = range(BIT, 2 * BIT)
"""A process without a mark usually has "unlimited", which is -1 up to Python 3.14 and 2**64 - 1 from 3.15 on."""
LIFE_BITS = 22


def mark_of(door: str, slot: str, incarnation: str) -> int:
    """The mark of one start of a worker.

    Args:
        door: the address of its agent: two agents of a host may have jobs of the same name.
        slot: the worker's slot; the name of the job is in it.
        incarnation: the id of this start.
    """
    return BIT | _bits(f"{door}\0{slot}", 62 - LIFE_BITS) << LIFE_BITS | _bits(incarnation, LIFE_BITS)


def slot_of(mark: int) -> int:
    """The part that the marks of all workers of one slot have in common."""
    return mark >> LIFE_BITS


def put_mark(pid: int, mark: int) -> None:
    """Mark a process. Processes that it has started before are not marked.

    Raises:
        OSError, ValueError: the hard limit of file locks is below the mark.
    """
    _, hard = resource.prlimit(pid, RLIMIT_LOCKS)
    resource.prlimit(pid, RLIMIT_LOCKS, (mark, hard))


def mark_on(pid: int) -> int:
    """The mark of a process; 0 if it has none, has ended, or belongs to another user."""
    try:
        soft, _ = resource.prlimit(pid, RLIMIT_LOCKS)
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
                soft, _ = resource.prlimit(int(name), RLIMIT_LOCKS)
            except (ProcessLookupError, PermissionError):
                continue
            if soft in MARKS:
                found[int(name)] = soft
    return found


def lives(pid: int) -> bool:
    """Whether any thread of the process still runs."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        fields = stat_fields(pid)
        # If only the main thread has ended, the state is that of a zombie, but the process has other threads.
        return fields[0] not in (b"Z", b"X") or int(fields[17]) > 1
    return False


def _bits(text: str, count: int) -> int:
    digest = hashlib.blake2b(text.encode(errors="surrogateescape"), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> (64 - count)
