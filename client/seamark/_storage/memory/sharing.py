"""Which rank keeps a tensor that several ranks have, and where the copies for other hosts go.

The ranks compare checksums once. After that they only check, by one number in each step's vote, that the tensors are
still equal. If they are not, that snapshot does not count, and the ranks compare again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import xxhash

SMALLEST_SHARED = 16 << 10
"""Bytes. Each rank keeps a smaller tensor itself: those are often equal by chance, as the states of generators are."""


class TensorKey(NamedTuple):
    """Identifies a tensor on all ranks: its object, its number among the large ones of that object, and its bytes."""

    name: str
    number: int
    size: int


class RankHost(NamedTuple):
    """Where a rank runs: the name of its host, and the id of the memory that it has there."""

    host: str
    memory: str


class Role(NamedTuple):
    """What a rank does with a tensor.

    Attributes:
        stores: it copies the tensor into its slot. Otherwise another rank does, in the same memory.
        mirrors: it also sends the tensor to another host, because no rank there has it.
        first: the first rank that has an equal tensor.
        equal: how many ranks have it.
        saves: of the ranks that store it, this one writes it in the last save of a job.
    """

    stores: bool = True
    mirrors: bool = True
    first: int = 0
    equal: int = 1
    saves: bool = True


def roles_of(
    rank: int, checksums: Sequence[Mapping[TensorKey, object]], places: Sequence[RankHost]
) -> dict[TensorKey, Role]:
    """The roles of a rank. ``checksums`` and ``places`` are by rank."""
    roles = {}
    for key, own in checksums[rank].items():
        equal = [other for other, theirs in enumerate(checksums) if theirs.get(key) == own]
        near = [other for other in equal if places[other].memory == places[rank].memory]
        # The ranks take turns, so that all GPUs copy at the same time. Not in strict order: tensors repeat their sizes.
        stores = near[_number_of(key) % len(near)] == rank
        is_elsewhere = any(places[other].host != places[rank].host for other in equal)
        memories = list(dict.fromkeys(places[other].memory for other in equal))
        saves = stores and memories[(_number_of(key) >> 32) % len(memories)] == places[rank].memory
        roles[key] = Role(stores, stores and not is_elsewhere, equal[0], len(equal), saves)
    return roles


def balance(rank: int, roles: Mapping[TensorKey, Role], checksums: Mapping[TensorKey, int]) -> int:
    """A rank's part of `Vote.unequal`: each rank adds its checksum, and the first one subtracts its own for all."""
    total = 0
    for key, role in roles.items():
        if role.equal > 1:
            weight = 1 - role.equal if rank == role.first else 1
            total += weight * _number_of((key, role.first, checksums.get(key)))
    return (total + 2**63) % 2**64 - 2**63


def receivers(hosts: Sequence[str]) -> list[int]:
    """By rank, the rank on the next host that keeps its copy; empty if there is only one host."""
    names = list(dict.fromkeys(hosts))
    ranks = {name: [rank for rank, host in enumerate(hosts) if host == name] for name in names}
    following = {name: ranks[after] for name, after in zip(names, [*names[1:], names[0]], strict=True)}
    found = [following[host][ranks[host].index(rank) % len(following[host])] for rank, host in enumerate(hosts)]
    return found if len(names) > 1 else []


def _number_of(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode())
