"""Uses checksums to find which ranks have equal states, and thus which shards a checkpoint needs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from seamark._base.aborts import RunRefused
from seamark._state.schema import KEYS, OFFSETS, OPTIMIZED, Content, Shard

SMALL = 1 << 20
"""The most bytes by which an object may differ between ranks, for a checkpoint shard to store it for each of them."""


class Fingerprint(NamedTuple):
    """The size in bytes and the checksum of an object, and those of its tensors if they are compared one by one."""

    size: int
    checksum: int
    contents: tuple[Content, ...] = ()

    def bytes_beyond(self, other: Fingerprint | None) -> int:
        """Returns the object's size without the tensors that ``other`` has at the same index."""
        pairs = zip(self.contents, other.contents if other else (), strict=False)
        return self.size - sum(own.size for own, theirs in pairs if own == theirs)


class Layout(NamedTuple):
    """How a state is split into checkpoint shards.

    Attributes:
        parts: the shard of each rank. Ranks with the same shard have equal objects, except for those in ``by_rank``.
        by_rank: the objects that differ little between ranks.
        differing: the large objects that differ in a way that no device mesh describes, as pipeline stages do.
    """

    parts: list[Shard]
    by_rank: set[str]
    differing: list[str]


def layout_of(shards: Sequence[Shard], objects: Sequence[Mapping[str, Fingerprint]]) -> Layout:
    """Computes the checkpoint layout from each rank's device mesh coordinates and object fingerprints."""
    names = sorted(set().union(*objects))
    first = {shard: rank for rank, shard in reversed(list(enumerate(shards)))}
    by_rank, differing = set(), []
    for name in names:
        prints = [of_rank.get(name) for of_rank in objects]
        if is_trained(name, names):
            if any(own != prints[first[shard]] for own, shard in zip(prints, shards, strict=True)):
                differing.append(name)
        elif len(set(prints)) > 1:
            # Seamark's own entries, such as the position in the data, begin with a space.
            others = ((own, first[shard]) for own, shard in zip(prints, shards, strict=True) if own)
            if name.startswith(" ") or all(own.bytes_beyond(prints[rank]) <= SMALL for own, rank in others):
                by_rank.add(name)
            else:
                differing.append(name)
    kinds = [(shard, *map(of_rank.get, differing)) for shard, of_rank in zip(shards, objects, strict=True)]
    numbers = {kind: number for number, kind in enumerate(dict.fromkeys(kinds))}
    if len(numbers) == len(first):
        return Layout(list(shards), by_rank, differing)
    return Layout([(*shard, numbers[kind]) for shard, kind in zip(shards, kinds, strict=True)], by_rank, differing)


def is_trained(name: str, names: Collection[str]) -> bool:
    """Returns whether an object among ``names`` belongs to the weights, their gradients or an optimizer."""
    is_described = name + OFFSETS in names or name + OPTIMIZED in names
    return is_described or name.endswith((OFFSETS, OPTIMIZED, KEYS["gradients"]))


def check_divisible(differing: Collection[str], before: int, now: int) -> None:
    """Raises `RestartAbort` if there are objects that differ by rank, because they can't be resharded."""
    names = dict.fromkeys(name.removesuffix(OFFSETS).removesuffix(OPTIMIZED).strip() for name in differing)
    if names:
        raise RunRefused(
            f"the saved state of {before} ranks can't be resharded for the current {now}, because each had its "
            f"own {', '.join(names)}: continue with the same ranks as before, or name another directory"
        )


def similar_rank(rank: int, before: Sequence[int]) -> int:
    """Returns the rank among the previous ranks ``before`` whose rank-local objects ``rank`` inherits."""
    return rank if rank in before else before[rank % len(before)]
