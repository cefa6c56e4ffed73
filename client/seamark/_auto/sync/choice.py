"""The rules by which a resume chooses a checkpoint's files. This module is pure.

A checkpoint is a state together with each host's complete list of that very step. A host can resume from a state
without such a list only if its disk has *stayed*: it is the one on which the run has computed that state.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence

from seamark._auto.sync.lists import IN_PARCEL, ListName, Moment

START: Moment = (0, 0)
"""The moment for which a host needs no files."""


def lists_to_try(names: Iterable[ListName], saved: Collection[Moment], wanted: Moment | None = None) -> list[ListName]:
    """Returns the list of each checkpoint that has one, the newest first. A parcel's list comes beside the stored one.

    Args:
        names: one host's lists.
        saved: the moments that have a complete state, in storage or in another host's memory.
        wanted: the moment that the user has asked for. If it has no list, as the snapshot before an emergency
            checkpoint has none, the next checkpoint's stands in. That is what the disk that stayed would have.
    """
    last_written = {(name.moment, name.serial == IN_PARCEL): name for name in sorted(names)}
    found = [name for (moment, _), name in sorted(last_written.items(), reverse=True) if moment in saved]
    if wanted is None:
        return found
    return [name for name in found if name.moment >= wanted][-1:]


def latest_until(names: Iterable[ListName], moment: Moment | None = None) -> ListName | None:
    """Returns the list of ``moment``, or else the last one that was written before it. None means the very last."""
    earlier = (name for name in names if moment is None or name.moment <= moment)
    return max(earlier, key=lambda name: (name.moment == moment, name.serial), default=None)


def lists_of_hosts(names: Mapping[int, Collection[ListName]], moment: Moment | None) -> dict[int, ListName | None]:
    """Returns `latest_until` for each host that the job had at ``moment``. It is empty if no host has such a list."""
    latest = {host: name for host in names if (name := latest_until(names[host], moment))}
    if not latest:
        return {}
    # An earlier job may have had more hosts, whose outputs the others have taken over since.
    hosts = max(latest.values(), key=lambda name: name.moment).hosts
    return {host: latest.get(host) for host in range(hosts)}


def period_on_one_disk(moves: Sequence[float], moment: float) -> tuple[float, float]:
    """Returns the times around ``moment`` between which a host has kept its disk, given those at which it has moved."""
    start = max((at for at in moves if at <= moment), default=-math.inf)
    end = min((at for at in moves if at > moment), default=math.inf)
    return start, end


def last_step_with_files(limit: Moment | None, training: int) -> int | None:
    """Returns the last step of a training loop that a host with the files of ``limit`` can resume from; None if any."""
    if limit is None or training < limit[0]:
        return None
    return limit[1] if training == limit[0] else 0
