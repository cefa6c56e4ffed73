"""A job hangs only if all its ranks report that they make no progress.

Each agent sees the ranks of its own node. A rank that is idle may wait for a rank on another node, which evaluates or
saves a checkpoint.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping


def all_idle(now: float, members: Iterable[str], returned: Collection[str], idle: Mapping[str, float]) -> bool:
    """Returns whether the job hangs, meaning that every rank has either returned or reported no progress.

    Args:
        now: the current time, in seconds.
        members: the ranks of the iteration.
        returned: the ranks whose wrapped function has returned, and which wait for the others.
        idle: maps each rank to the time, in seconds, at which its no-progress report expires.
    """
    return all(member in returned or now < idle.get(member, now) for member in members)
