"""Decides which members of a quorum take part in an iteration, and with which ranks (as NVRx's module of this name).

An assignment takes ``Ranks`` and returns them. ``seamark.inprocess.Compose`` combines several, the last one first.
Every member computes the ranks of all members from the same quorum, so all get the same result without asking each
other. What only a member itself knows, such as the name of its host, is sent when it joins (``keys_of``).
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from types import CodeType, FunctionType
from typing import Any

from seamark._base.exceptions import RankDiscarded, RestartAbort
from seamark._base.ignored_arguments import ignore
from seamark.inprocess.compose import parts_of
from seamark.inprocess.ranks import Assignment, Place, RankAssignment, RankFilter, Ranks, state_at_start
from seamark.inprocess.topology import Layer, LayerFlag, Tree

__all__ = [
    "ActivateAllRanks",
    "ActiveWorldSizeDivisibleBy",
    "Assignment",
    "FillGaps",
    "FilterCountGroupedByKey",
    "FilterGroupedByKey",
    "Layer",
    "LayerFlag",
    "MaxActiveWorldSize",
    "Place",
    "RankAssignment",
    "RankDiscarded",
    "RankFilter",
    "Ranks",
    "ShiftRanks",
    "Tree",
    "assign",
    "keys_of",
]

SAME = "assignment"
"""The key by which members check that all use the same assignment."""


class ActivateAllRanks(RankFilter):
    """Makes all ranks take part, even if a later assignment of a ``Compose`` left spares."""

    def __call__(self, ranks: Ranks) -> Ranks:
        return replace(ranks, active_world_size=None)


@dataclass(frozen=True)
class MaxActiveWorldSize(RankFilter):
    """Limits how many ranks take part. The others are spares, which wait and replace lost ranks.

    Args:
        max_active_world_size: the number of ranks; None for all.

    Raises:
        ValueError: ``max_active_world_size`` is less than 1.
    """

    max_active_world_size: int | None = None

    def __post_init__(self) -> None:
        if self.max_active_world_size is not None and self.max_active_world_size < 1:
            raise ValueError(f"max_active_world_size must be at least 1, not {self.max_active_world_size}")

    def __call__(self, ranks: Ranks) -> Ranks:
        if self.max_active_world_size is None:
            return ranks
        return replace(ranks, active_world_size=min(_active(ranks), self.max_active_world_size))


@dataclass(frozen=True)
class ActiveWorldSizeDivisibleBy(RankFilter):
    """Makes the number of ranks that take part a multiple of the divisor. The others are spares.

    Args:
        divisor: a number of ranks, for example those of one model-parallel group.

    Raises:
        ValueError: ``divisor`` is less than 1.
    """

    divisor: int = 1

    def __post_init__(self) -> None:
        if self.divisor < 1:
            raise ValueError(f"divisor must be at least 1, not {self.divisor}")

    def __call__(self, ranks: Ranks) -> Ranks:
        return replace(ranks, active_world_size=_active(ranks) // self.divisor * self.divisor)


class ShiftRanks(RankAssignment):
    """Closes gaps by moving each rank down. The ranks keep their order."""

    def __call__(self, ranks: Ranks) -> Ranks:
        places = tuple(replace(place, rank=rank) for rank, place in enumerate(ranks.places))
        return replace(ranks, places=places, world_size=len(places))


class FillGaps(RankAssignment):
    """Closes gaps by moving the last ranks into them. The other ranks stay the same."""

    def __call__(self, ranks: Ranks) -> Ranks:
        world_size = len(ranks.places)
        gaps = iter(gap for gap in ranks.gaps if gap < world_size)
        moved = [place if place.rank < world_size else replace(place, rank=next(gaps)) for place in ranks.places]
        return replace(ranks, places=tuple(sorted(moved, key=lambda place: place.rank)), world_size=world_size)


@dataclass(frozen=True)
class FilterGroupedByKey(RankAssignment):
    """Drops whole groups of ranks, for example hosts with fewer than 8 healthy ones.

    A dropped rank leaves the job: its call of the wrapped function raises ``RankDiscarded``.

    Args:
        key_or_fn: determines a rank's group: the name of an environment variable, or a function of (rank, world size)
            that each rank calls for itself before it joins.
        condition: takes the number of ranks in a group, and returns whether the group may stay.

    Example:
        >>> Compose(
        ...     ShiftRanks(),
        ...     FilterGroupedByKey(lambda *_: socket.gethostname(), condition=lambda count: count == 8),
        ... )

    Raises:
        TypeError: ``key_or_fn`` is neither a name nor a function, or ``condition`` is not a function.
    """

    key_or_fn: str | Callable[[int, int], object]
    condition: Callable[[int], bool]

    def __post_init__(self) -> None:
        if not (isinstance(self.key_or_fn, str) or callable(self.key_or_fn)):
            raise TypeError(f"key_or_fn is the name of an environment variable or a function, not {self.key_or_fn!r}")
        if not callable(self.condition):
            raise TypeError(f"condition is a function of the number of ranks in a group, not {self.condition!r}")

    @property
    def key(self) -> str:
        """The name under which a member sends its group when it joins."""
        return f"group:{_digest(self.key_or_fn)}"

    def group_of(self, rank: int, world_size: int, environ: Mapping[str, str]) -> str:
        """Returns the key of the group that this process belongs to.

        Raises:
            KeyError: the environment variable is not set.
        """
        if isinstance(self.key_or_fn, str):
            return environ[self.key_or_fn]
        return str(self.key_or_fn(rank, world_size))

    def keys(self, rank: int, world_size: int, environ: Mapping[str, str]) -> dict[str, str]:
        return {self.key: self.group_of(rank, world_size, environ)}

    def __call__(self, ranks: Ranks) -> Ranks:
        groups = {place.member: place.keys[self.key] for place in ranks.places}
        sizes = Counter(groups.values())
        name = type(self).__name__
        fits = {group: self.condition(size) for group, size in sizes.items()}
        discarded = {
            member: f"its group {group!r} has {sizes[group]} ranks, which the job's {name} does not accept"
            for member, group in groups.items()
            if not fits[group]
        }
        staying = tuple(place for place in ranks.places if place.member not in discarded)
        return replace(ranks, places=staying, discarded={**(ranks.discarded or {}), **discarded})


@dataclass(frozen=True)
class FilterCountGroupedByKey(FilterGroupedByKey):
    """Drops whole groups of ranks like `FilterGroupedByKey`, but takes the arguments of NVRx's class.

    Args:
        key_or_fn: determines a rank's group: a string that all ranks share, or a function of a ``State``, which each
            rank calls for itself before it joins.
        condition: takes the number of ranks in a group, and returns whether the group may stay.
        timeout: accepted and not used.
    """

    key_or_fn: str | Callable[[Any], object]  # type: ignore[assignment] # it takes a State here
    timeout: object = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.timeout is not None:
            ignore("FilterCountGroupedByKey", "timeout")

    def group_of(self, rank: int, world_size: int, environ: Mapping[str, str]) -> str:
        """Returns the key of the group that this process belongs to."""
        if isinstance(self.key_or_fn, str):
            return self.key_or_fn
        return str(self.key_or_fn(state_at_start(rank, world_size, environ)))


DEFAULT: Assignment = ShiftRanks()


def keys_of(
    assignment: Assignment, rank: int, world_size: int, environ: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Returns the metadata that a member sends when it joins a quorum, as input to the rank assignment.

    Args:
        assignment: the job's rank assignment.
        rank, world_size: the values with which this process was started.
        environ: the environment of this process.

    Raises:
        KeyError: a filter uses an environment variable that is not set.
    """
    parts = parts_of(assignment)
    keys = {SAME: _digest(parts)}
    for part in parts:
        if isinstance(part, RankAssignment):
            keys |= part.keys(rank, world_size, environ)
    return keys


def assign(assignment: Assignment, places: Iterable[Place], world_size: int) -> Ranks:
    """Assign the ranks of all members.

    Args:
        assignment: the job's rank assignment.
        places: the members of the quorum with the ranks with which they were started.
        world_size: the world size with which the job was started.

    Raises:
        RestartAbort: members use different assignments, the ranks have gaps, or no rank takes part. A restart can't
            help.
    """
    ordered = tuple(sorted(places, key=lambda place: place.rank))
    if len({place.keys.get(SAME, "") for place in ordered}) > 1:
        raise RestartAbort("ranks were started with different rank assignments: give all of them the same script")
    ranks = assignment(Ranks(ordered, world_size))
    if ranks.gaps:
        missing = ", ".join(map(str, ranks.gaps))
        raise RestartAbort(f"no member has rank {missing}: compose the rank assignment with ShiftRanks() or FillGaps()")
    if ranks.active_world_size == 0 and ranks.places:
        raise RestartAbort(f"the rank assignment lets none of {ranks.world_size} ranks take part")
    return ranks


def _active(ranks: Ranks) -> int:
    return len(ranks.places) if ranks.active_world_size is None else ranks.active_world_size


def _digest(what: object) -> str:
    return hashlib.sha256(repr(_described(what)).encode()).hexdigest()[:16]


def _described(what: Any) -> object:
    """Returns a description of ``what`` that is identical in all processes that run the same script.

    It contains no memory addresses or host-specific values.
    """
    if isinstance(what, FunctionType):
        return _described(what.__code__)
    if isinstance(what, CodeType):
        return (what.co_code, what.co_names, *map(_described, what.co_consts))
    if isinstance(what, tuple | list):
        return tuple(map(_described, what))
    if is_dataclass(what) and not isinstance(what, type):
        return (type(what).__qualname__, *(_described(getattr(what, field.name)) for field in fields(what)))
    if isinstance(what, str | bytes | int | float | bool | None):
        return what
    return type(what).__qualname__
