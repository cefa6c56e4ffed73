"""Finds the ranks that the other ranks of a hanging job wait for. Pure functions of each rank's own report.

The ranks of a process group call the same collectives in the same order. So the others wait for the ranks whose last
collective has a lower number. A rank that is behind because it waits in another group is not the cause.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from seamark._base.shortening import listed
from seamark._protocol.messages import RankPlace, Whereabouts

MOST_PLACES = 20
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
    If all ranks wait and none is behind, these are the few that have made another call than the rest.
    """
    known = {report.rank: report for report in told}
    names = {
        group: {last.number: last.name for report in known.values() if (last := (report.joined or {}).get(group))}
        for group in {group for report in known.values() for group in report.joined or {}}
    }
    behind: dict[int, MissedCollective | None] = {
        rank: missed for rank, report in known.items() if (missed := _missed(report, names)) is not None
    }
    busy = {rank: report for rank, report in sorted(known.items()) if not report.waits_in}
    silent = [rank for rank, report in known.items() if report.joined is None]
    if len(silent) == len(known):
        return {}
    found = {rank: missed for rank, missed in behind.items() if rank in busy}
    found |= {rank: _common(known.values()) if rank in busy else None for rank in silent}
    if found or len(busy) == len(known):
        return found
    return dict.fromkeys(busy) or behind or dict.fromkeys(_odd_ranks(known.values()))


def _odd_ranks(told: Iterable[Whereabouts]) -> list[int]:
    """The ranks that wait in another call than most ranks do, such as one under ``if rank == 0``."""
    calls = {report.rank: (report.waits_in, *report.stack[:1]) for report in told}
    usual, count = Counter(calls.values()).most_common(1)[0]
    return [rank for rank, call in calls.items() if call != usual] if 2 * count > len(calls) else []


def _missed(report: Whereabouts, names: Mapping[str, Mapping[int, str]]) -> MissedCollective | None:
    """Returns the first collective that other ranks have joined and this rank has not.

    ``names`` holds the names of collectives by process group and sequence number.
    """
    for group, last in (report.joined or {}).items():
        if max(names[group]) > last.number:
            return MissedCollective(group, last.number + 1, names[group].get(last.number + 1, ""))
    return None


def _common(told: Iterable[Whereabouts]) -> MissedCollective | None:
    """The collective in which all waiting ranks are, if it is the same one."""
    waiting = [report for report in told if report.waits_in]
    found = {
        MissedCollective(group, last.number, report.waits_in)
        for report in waiting
        for group, last in (report.joined or {}).items()
        if last.name in ("", report.waits_in)
    }
    return found.pop() if len(found) == 1 else None


def explain_hang(
    told: Mapping[int, Whereabouts], awaited: Mapping[int, MissedCollective | None]
) -> tuple[RankPlace, ...]:
    """Says where each rank is, beginning with the ``awaited`` ones. Ranks at the same place share an entry."""
    groups: dict[tuple[bool, MissedCollective | None, str, tuple[str, ...]], list[int]] = {}
    for rank in sorted(told, key=lambda rank: (rank not in awaited, rank)):
        callers = tuple(told[rank].stack[1 : 1 + MOST_CALLERS]) if rank in awaited else ()
        groups.setdefault((rank in awaited, awaited.get(rank), _at(told[rank]), callers), []).append(rank)
    places = []
    for (is_awaited, missed, place, callers), ranks in groups.items():
        several = len(ranks) > 1
        who, be, have = (f"ranks {listed(ranks)}", "are", "have") if several else (f"rank {ranks[0]}", "is", "has")
        it = "they" if several else "it"
        if not is_awaited:
            text = f"{who} {be} {place}"
        elif missed is None and told[ranks[0]].waits_in and told[ranks[0]].joined is not None:
            text = f"{who} {have} made a different call than the others: {it} {be} {place}"
        elif missed is None:
            text = f"{who} {be} waited for: {it} {be} {place}"
        else:
            text = f"{who} {be} waited for: {it} {have} not joined {missed}, and {be} {place}"
        places.append(RankPlace(text, callers))
    return tuple(places[:MOST_PLACES])


def _at(report: Whereabouts) -> str:
    """Where the rank is, as far as that is known."""
    place = f"at {report.stack[0]}" if report.stack else "" if report.seen else "at an unknown place"
    inside = f"in {report.waits_in}" if report.waits_in else ""
    seen = f"({report.seen})" if place and report.seen else report.seen
    return ", ".join(filter(None, (place, inside))) + (" " if place and seen else "") + seen
