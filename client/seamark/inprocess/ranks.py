"""The members of a quorum with their ranks, and the base classes of rank assignments."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass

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


Assignment = Callable[[Ranks], Ranks]


class RankAssignment(ABC):
    """The base class of rank assignments. A plain function that takes and returns ``Ranks`` also works."""

    @abstractmethod
    def __call__(self, ranks: Ranks) -> Ranks:
        """Returns ``ranks`` with this assignment applied."""

    def keys(self, rank: int, world_size: int, environ: Mapping[str, str]) -> dict[str, str]:
        """Returns the metadata that each member must send for this assignment when it joins, under unique keys."""
        return {}


class RankFilter(RankAssignment):
    """The base class of assignments that decide which ranks take part."""


def state_at_start(rank: int, world_size: int, environ: Mapping[str, str]) -> State:
    """Returns the initial ``State`` that is passed to grouping key functions. It is the same in all iterations."""
    return State.from_env({**environ, "RANK": str(rank), "WORLD_SIZE": str(world_size)})
