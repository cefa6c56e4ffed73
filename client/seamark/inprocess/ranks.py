"""The members of a quorum and their ranks, and the base classes of what changes them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from seamark.inprocess.state import State


@dataclass(frozen=True, slots=True)
class Place:
    """A member and its present rank."""

    member: str
    rank: int
    keys: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Ranks:
    """The members of a quorum and their ranks, which the assignments change.

    Attributes:
        places: the members, by rank.
        world_size: the number of ranks. A rank without a place is a gap, left by a lost member.
        active_world_size: how many of the lowest ranks take part; the others are spares. None for all.
        discarded: members that an assignment has dropped, with the reason.
    """

    places: tuple[Place, ...]
    world_size: int
    active_world_size: int | None = None
    discarded: Mapping[str, str] | None = None

    @property
    def gaps(self) -> list[int]:
        """Ranks without a member."""
        return sorted(set(range(self.world_size)) - {place.rank for place in self.places})


Assignment: TypeAlias = Callable[[Ranks], Ranks]


class RankAssignment(ABC):
    """The base class of rank assignments. A function of ``Ranks`` does as well."""

    @abstractmethod
    def __call__(self, ranks: Ranks) -> Ranks:
        """Return the ranks as they should be."""

    def keys(self, rank: int, world_size: int, environ: Mapping[str, str]) -> dict[str, str]:
        """What a member has to tell about itself when it joins, by unique names."""
        return {}


class RankFilter(RankAssignment):
    """The base class of assignments that decide which ranks take part."""


def state_at_start(rank: int, world_size: int, environ: Mapping[str, str]) -> State:
    """The state by which a rank tells its group. It is the same in all iterations."""
    return State.from_env({**environ, "RANK": str(rank), "WORLD_SIZE": str(world_size)})
