"""Assigns ranks by topology, such as hosts and racks (like NVRx's ``Tree``).

The result depends only on the members of the quorum, so that a process that has just replaced another one computes the
same ranks as the others.
"""

from __future__ import annotations

import enum
import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from seamark._base.exceptions import RestartAbort
from seamark._base.ignored_arguments import ignore
from seamark._base.shortening import listed
from seamark.inprocess.ranks import Place, RankAssignment, Ranks, state_at_start
from seamark.inprocess.state import State


class LayerFlag(enum.Flag):
    """NVRx's flags for a `Layer`, which are accepted and ignored.

    Spares always replace lost ranks, and the ranks of a group stay contiguous.
    """

    RESERVE = enum.auto()
    BACKFILL = enum.auto()


@dataclass(frozen=True)
class Layer:
    """A level of the tree, from the whole job down to the smallest groups.

    Args:
        min_ranks: a group with fewer ranks is dropped.
        max_ranks: how many ranks of a group take part, None for all. The others are spares.
        key_or_fn: names the group of a rank: a string that all ranks share, or a function of a ``State``, which each
            rank calls before it joins.
        flag: accepted and not used.

    Raises:
        ValueError: a number of ranks is less than 1.
    """

    min_ranks: int = 1
    max_ranks: int | None = None
    key_or_fn: str | Callable[[State], object] = ""
    flag: LayerFlag | None = None

    def __post_init__(self) -> None:
        if self.min_ranks < 1 or (self.max_ranks is not None and self.max_ranks < 1):
            raise ValueError(f"Layer: min_ranks={self.min_ranks} and max_ranks={self.max_ranks} have to be 1 or more")
        if self.flag is not None:
            ignore("Layer", "flag")


@dataclass(frozen=True)
class Tree(RankAssignment):
    """A rank assignment that groups ranks into nested layers, such as job, rack and host::

        Tree(
            [
                Layer(min_ranks=16, max_ranks=32, key_or_fn="job"),
                Layer(min_ranks=8, max_ranks=8, key_or_fn=lambda state: socket.gethostname()),
            ]
        )

    It does not need to be composed with another rank assignment.

    Args:
        layers: the first one has all ranks in one group.
        world_size_filter: takes the number of ranks that could take part, and returns how many do.

    Raises:
        ValueError: there are no layers.
    """

    layers: Sequence[Layer]
    world_size_filter: Callable[[int], int] | None = None

    def __post_init__(self) -> None:
        if not self.layers:
            raise ValueError("Tree needs at least one Layer")

    def keys(self, rank: int, world_size: int, environ: Mapping[str, str]) -> dict[str, str]:
        """The names of the rank's groups."""
        state = state_at_start(rank, world_size, environ)
        names = [str(layer.key_or_fn(state) if callable(layer.key_or_fn) else layer.key_or_fn) for layer in self.layers]
        return {"tree": json.dumps(names)}

    def __call__(self, ranks: Ranks) -> Ranks:
        groups = {place.member: _groups(json.loads(place.keys["tree"])) for place in ranks.places}
        roots = sorted({found[0][0] for found in groups.values()})
        if len(roots) > 1:
            raise RestartAbort(f"the first layer of Tree has the groups {listed(roots)}: give all ranks the same one")
        staying, discarded = self._healthy(ranks.places, groups)

        # Groups come in the order of their first ranks, and their members stay together.
        first: dict[Group, int] = {}
        for place in staying:
            for group in groups[place.member]:
                first.setdefault(group, place.rank)
        staying.sort(key=lambda place: (*(first[group] for group in groups[place.member]), place.rank))

        taking_part: Counter[Group] = Counter()
        active, spares = [], []
        for place in staying:
            limits = zip(groups[place.member], self.layers, strict=True)
            if all(layer.max_ranks is None or taking_part[group] < layer.max_ranks for group, layer in limits):
                taking_part.update(groups[place.member])
                active.append(place)
            else:
                spares.append(place)
        size = len(active)
        if self.world_size_filter is not None and size:
            size = self.world_size_filter(size)
            if not 0 <= size <= len(active):
                raise RestartAbort(f"the world_size_filter of Tree wants {size} ranks, and there are {len(active)}")
        places = tuple(replace(place, rank=rank) for rank, place in enumerate([*active, *spares]))
        return Ranks(places, len(places), size, {**(ranks.discarded or {}), **discarded})

    def _healthy(
        self, places: Sequence[Place], groups: Mapping[str, list[Group]]
    ) -> tuple[list[Place], dict[str, str]]:
        """The members of groups that are large enough, and why the others are dropped. The last layer comes first."""
        staying, discarded = list(places), {}
        for depth, layer in reversed(list(enumerate(self.layers))):
            sizes = Counter(groups[place.member][depth] for place in staying)
            for place in staying:
                group = groups[place.member][depth]
                if sizes[group] < layer.min_ranks:
                    discarded[place.member] = (
                        f"its group {group[-1]!r} has {sizes[group]} ranks, min_ranks={layer.min_ranks}"
                    )
            staying = [place for place in staying if place.member not in discarded]
        return staying, discarded


Group = tuple[str, ...]
"""The path of a group in the tree: the names of its ancestors, root first, followed by its own."""


def _groups(names: list[str]) -> list[Group]:
    return [tuple(names[: depth + 1]) for depth in range(len(names))]
