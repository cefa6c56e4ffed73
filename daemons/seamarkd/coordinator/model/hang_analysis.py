"""Finds the ranks that the other ranks of a hanging job wait for. Pure functions of each rank's own report.

The ranks of a process group call the same collectives in the same order. So the others wait for the ranks whose last
collective has a lower number. A rank that is behind because it waits in another group is not the cause.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from seamark.protocol.messages import Whereabouts
from seamark.shortening import listed

MOST_LINES = 20
MOST_CALLERS = 5


class MissedCollective(NamedTuple):
    """A collective that other ranks have joined. ``name`` is torch's name for it; empty if not known."""

    group: str
    number: int
    name: str

    def __str__(self) -> str:
        what = f"number {self.number} of process group {self.group}"
        return f"{self.name} ({what})" if self.name else f"the collective {what}"


def blocking_ranks(told: Iterable[Whereabouts]) -> dict[int, MissedCollective | None]:
    """The ranks that the others wait for, each with the first collective that it has missed, if that is known.

    Empty if no rank waits for another. If all ranks that are behind wait themselves, they wait for each other and are
    all returned. A rank that did not answer is stopped or in native code, so the others wait for it.
    """
    known = {one.rank: one for one in told}
    names = {
        group: {last.number: last.name for one in known.values() if (last := (one.joined or {}).get(group))}
        for group in {group for one in known.values() for group in one.joined or {}}
    }
    behind: dict[int, MissedCollective | None] = {
        rank: missed for rank, one in known.items() if (missed := _missed(one, names)) is not None
    }
    busy = {rank: one for rank, one in sorted(known.items()) if not one.waits_in}
    silent = [rank for rank, one in known.items() if one.joined is None]
    if len(silent) == len(known):
        return {}
    found = {rank: missed for rank, missed in behind.items() if rank in busy}
    found |= {rank: _common(known.values()) if rank in busy else None for rank in silent}
    if found or len(busy) == len(known):
        return found
    return dict.fromkeys(busy) or behind


def _missed(one: Whereabouts, names: Mapping[str, Mapping[int, str]]) -> MissedCollective | None:
    """The first collective that other ranks have joined and this rank has not. ``names``: by group and number."""
    for group, last in (one.joined or {}).items():
        if max(names[group]) > last.number:
            return MissedCollective(group, last.number + 1, names[group].get(last.number + 1, ""))
    return None


def _common(told: Iterable[Whereabouts]) -> MissedCollective | None:
    """The collective in which all waiting ranks are, if it is the same one."""
    waiting = [one for one in told if one.waits_in]
    found = {
        MissedCollective(group, last.number, one.waits_in)
        for one in waiting
        for group, last in (one.joined or {}).items()
        if last.name in ("", one.waits_in)
    }
    return found.pop() if len(found) == 1 else None


def explain_hang(
    told: Mapping[int, Whereabouts], missing: Mapping[int, MissedCollective | None] | None = None
) -> list[str]:
    """Tells the user which ranks are waited for, and where each rank is. Ranks at the same place share a line.

    ``missing`` is the result of ``blocking_ranks``, if it is known.
    """
    missing = blocking_ranks(told.values()) if missing is None else missing
    places: dict[tuple[bool, MissedCollective | None, str, tuple[str, ...]], list[int]] = {}
    for rank, one in sorted(told.items()):
        callers = tuple(one.stack[1 : 1 + MOST_CALLERS]) if rank in missing else ()
        places.setdefault((rank not in missing, missing.get(rank), _at(one), callers), []).append(rank)
    lines = []
    for (_, missed, place, callers), ranks in sorted(places.items(), key=lambda found: (found[0][0], found[1])):
        several = len(ranks) > 1
        who, be, have = (f"ranks {listed(ranks)}", "are", "have") if several else (f"rank {ranks[0]}", "is", "has")
        it = "they" if several else "it"
        if ranks[0] not in missing:
            lines.append(f"{who} {be} {place}")
        elif missed is None:
            lines.append(f"{who} {be} waited for: {it} {be} {place}")
        else:
            lines.append(f"{who} {be} waited for: {it} {have} not joined {missed}, and {be} {place}")
        lines += [f"  called from {call}" for call in callers]
    return lines[:MOST_LINES]


def _at(one: Whereabouts) -> str:
    """Where the rank is, as far as that is known."""
    place = f"at {one.stack[0]}" if one.stack else "" if one.seen else "at an unknown place"
    inside = f"in {one.waits_in}" if one.waits_in else ""
    seen = f"({one.seen})" if place and one.seen else one.seen
    return ", ".join(filter(None, (place, inside))) + (" " if place and seen else "") + seen
