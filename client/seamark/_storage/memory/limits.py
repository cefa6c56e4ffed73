"""Computes the host memory budget for snapshots."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from seamark._base.free_memory import free_bytes
from seamark._base.job_settings import SNAPSHOT_MEGABYTES

MOST_SLOTS = 5
"""The maximum number of staging buffers per rank: one for each kind of kept snapshot, plus one for the next."""


class Need(NamedTuple):
    """One rank's memory requirements for snapshots, which it shares with the other ranks.

    Attributes:
        host: the name of the rank's host.
        allowed: the bytes that snapshots may take there.
        stored: the bytes of one snapshot of this rank.
        mirrored: the bytes of that snapshot that are replicated to another host.
        most_slots: the maximum number of staging buffers; less than `MOST_SLOTS` if the rank could not get more.
        original: the bytes of its state that no lower rank has too.
    """

    host: str
    allowed: int
    stored: int
    mirrored: int
    most_slots: int = MOST_SLOTS
    original: int = 0


class Room(NamedTuple):
    """The snapshot configuration that fits in the memory of all hosts.

    Attributes:
        slots: the number of staging buffers per rank; 0 if snapshots do not fit.
        mirrors: whether copies go to other hosts.
        warning: which protection is lost for lack of memory; empty if none is.
    """

    slots: int
    mirrors: bool
    warning: str = ""


def room_for(needs: Sequence[Need], receivers: Sequence[int]) -> Room:
    """Returns the best snapshot configuration that fits on all hosts.

    Both arguments are indexed by rank. ``receivers`` is empty if there are no other hosts.
    """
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
            f"the host {host} has too little free memory for snapshots, which need {needed >> 20} MB: {loss}. "
            f"Snapshots may take half of the free memory, or as much as {SNAPSHOT_MEGABYTES} says"
        )

    slots, host = fitting(2)
    if receivers and slots >= 3:
        return Room(slots, mirrors=True)
    without_copies = warning(
        host,
        3 * stored[host] + 2 * received[host],
        "after the loss of a host, the run resumes from its last checkpoint",
    )
    slots, host = fitting(0)
    if slots >= 2:
        return Room(slots, False, without_copies if receivers else "")
    return Room(
        0,
        False,
        warning(
            host, 2 * stored[host], "none are taken, so after any failure the run resumes from its last checkpoint"
        ),
    )


def slots_wanted(room: Room, *, outlives: bool, has_disk: bool) -> int:
    """Returns how many buffers each rank preallocates: one per snapshot that can be ``Kept``, plus one for the next."""
    return min(room.slots, 2 + has_disk + 2 * room.mirrors if outlives else 1)


def bytes_on_fullest_host(needs: Sequence[Need], receivers: Sequence[int], slots: int) -> int:
    """Returns the largest snapshot memory use of any host. ``receivers`` is empty without replication."""
    taken = Counter[str]()
    for need in needs:
        taken[need.host] += slots * need.stored
    for need, receiver in zip(needs, receivers, strict=False):
        taken[needs[receiver].host] += 2 * need.mirrored
    return max(taken.values())


def allowed_bytes(used: int) -> int:
    """Returns this host's memory budget for snapshots, given that they already occupy ``used`` bytes."""
    setting = SNAPSHOT_MEGABYTES.read()
    # The other half is for the script, whose loaders, evaluations and own checkpoints need more as it goes on.
    return (used + free_bytes()) // 2 if setting is None else min(setting << 20, used + free_bytes())


def is_memory_short(used: int) -> bool:
    """Returns whether the script has used nearly all of the half of the memory that snapshots leave to it.

    A budget that the user has set is left alone.
    """
    return used > 1.75 * allowed_bytes(used)
