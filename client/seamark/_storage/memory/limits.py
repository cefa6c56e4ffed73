"""How much memory snapshots may take."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

MEMORY_SETTING = "SEAMARK_SNAPSHOT_MEGABYTES"
MOST_SLOTS = 5
"""One for each kind of kept snapshot, and one to write the next."""


class Need(NamedTuple):
    """What a rank tells the others about memory.

    Attributes:
        host: its name.
        allowed: the bytes that snapshots may take there.
        stored: the bytes of one snapshot of this rank.
        mirrored: those of them that go to another host.
        most_slots: less than `MOST_SLOTS` if it has failed to get more.
        original: the bytes of its state that no lower rank has too.
    """

    host: str
    allowed: int
    stored: int
    mirrored: int
    most_slots: int = MOST_SLOTS
    original: int = 0


class Room(NamedTuple):
    """What all ranks have memory for.

    Attributes:
        slots: for each rank; 0 if snapshots do not fit.
        mirrors: whether copies go to other hosts.
        warning: what is lost, and why; empty if nothing is.
    """

    slots: int
    mirrors: bool
    warning: str = ""


def room_for(needs: Sequence[Need], receivers: Sequence[int]) -> Room:
    """The best protection that fits on all hosts. Both lists are by rank; the second is empty without other hosts."""
    allowed = {need.host: need.allowed for need in needs}
    stored, received = Counter[str](), Counter[str]()
    for need in needs:
        stored[need.host] += need.stored
    for need, receiver in zip(needs, receivers, strict=False):
        received[needs[receiver].host] += need.mirrored
    most = min(need.most_slots for need in needs)

    def fitting(copies: int) -> tuple[int, str]:
        slots, host = min(((allowed[h] - copies * received[h]) // max(stored[h], 1), h) for h in allowed)
        return min(slots, most), host

    def warning(host: str, needed: int, loss: str) -> str:
        return (
            f"the host {host} has too little free memory for snapshots, which need {needed >> 20} MB: {loss}. They may "
            f"take half of the free memory, or as much as {MEMORY_SETTING} says"
        )

    slots, host = fitting(2)
    if receivers and slots >= 3:
        return Room(slots, mirrors=True)
    without_copies = warning(host, 3 * stored[host] + 2 * received[host], "a lost host goes back to the disk")
    slots, host = fitting(0)
    if slots >= 2:
        return Room(slots, False, without_copies if receivers else "")
    return Room(0, False, warning(host, 2 * stored[host], "none are taken, and each fault goes back to the disk"))


def slots_wanted(room: Room, *, outlives: bool, has_disk: bool) -> int:
    """How many each rank makes ahead: those for all that can be ``Kept`` at a time, and one for the next snapshot."""
    return min(room.slots, 2 + has_disk + 2 * room.mirrors if outlives else 1)


def bytes_on_fullest_host(needs: Sequence[Need], receivers: Sequence[int], slots: int) -> int:
    """The memory that snapshots will take. ``receivers`` is empty without mirrors."""
    taken = Counter[str]()
    for need in needs:
        taken[need.host] += slots * need.stored
    for need, receiver in zip(needs, receivers, strict=False):
        taken[needs[receiver].host] += 2 * need.mirrored
    return max(taken.values())


def allowed_bytes(used: int) -> int:
    """The memory that snapshots may take on this host, where they have so much already."""
    setting = os.environ.get(MEMORY_SETTING, "").strip()
    if setting and not setting.isdecimal():
        raise ValueError(f"{MEMORY_SETTING} must be a whole number of megabytes, not {setting!r}")
    # The other half is for the script, whose loaders, evaluations and own checkpoints need more as it goes on.
    return min(int(setting) << 20, used + free_bytes()) if setting else (used + free_bytes()) // 2


def is_memory_short(used: int) -> bool:
    """Whether the script has taken nearly all of its half by now. An amount that the user has set is left alone."""
    return used > 1.75 * allowed_bytes(used)


def free_bytes(cgroups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> int:
    """What this process can allocate before the host, or its container or Slurm job, is out of memory."""
    free: int = psutil.virtual_memory().available
    for _, controllers, path in (line.split(":", 2) for line in (own.read_text() if own.exists() else "").splitlines()):
        if not controllers:
            mount, files, cache = cgroups, ("memory.max", "memory.current"), "{}_file"
        elif "memory" in controllers.split(","):
            mount, files, cache = (
                cgroups / "memory",
                ("memory.limit_in_bytes", "memory.usage_in_bytes"),
                "total_{}_file",
            )
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (mount / part for part in (group, *group.parents)):
            # Without a limit, the file is missing or has the word "max".
            with contextlib.suppress(OSError, ValueError, KeyError):
                limit, usage = (int((directory / name).read_text()) for name in files)
                counts = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
                cached = sum(int(counts[cache.format(kind)]) for kind in ("active", "inactive"))
                free = min(free, limit - usage + cached)
    return max(free, 0)
