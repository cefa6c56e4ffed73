"""Decides which rank stores each replicated tensor, and which rank on another host receives each snapshot.

The ranks compare checksums once. After that they only check, by one number in each step's vote, that the tensors are
still equal. If they are not, that snapshot does not count, and the ranks compare again.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import NamedTuple, TypeVar

import xxhash

from seamark._base.environment import NODE

T = TypeVar("T", bound=Hashable)

SMALLEST_SHARED = 16 << 10
"""The minimum size in bytes of a deduplicated tensor. Smaller ones, like RNG states, are often equal by chance."""


class TensorKey(NamedTuple):
    """Identifies a tensor across ranks by its object, its index among that object's large tensors, and its size."""

    name: str
    number: int
    size: int


class RankHost(NamedTuple):
    """Where a rank runs: the name of its host, and the id of the memory that it has there."""

    host: str
    memory: str


class Role(NamedTuple):
    """A rank's responsibilities for one tensor of a snapshot.

    Attributes:
        stores: whether this rank copies the tensor into its staging buffer. Otherwise another rank that shares its host
            memory does.
        mirrors: it also sends the tensor to another host, because no rank there has it.
        first: the first rank that has an equal tensor.
        equal: how many ranks have it.
        saves: whether this rank's copy is the one written to an emergency checkpoint.
    """

    stores: bool = True
    mirrors: bool = True
    first: int = 0
    equal: int = 1
    saves: bool = True


def roles_of(
    rank: int, checksums: Sequence[Mapping[TensorKey, object]], places: Sequence[RankHost]
) -> dict[TensorKey, Role]:
    """Returns the `Role` of ``rank`` for each of its tensors. ``checksums`` and ``places`` are indexed by rank."""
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
    """Returns a rank's contribution to `Vote.unequal`, which sums to 0 if the replicated tensors are still equal.

    Each rank adds its checksum, and the first replica subtracts its own once per replica.
    """
    total = 0
    for key, role in roles.items():
        if role.equal > 1:
            weight = 1 - role.equal if rank == role.first else 1
            total += weight * _number_of((key, role.first, checksums.get(key)))
    return (total + 2**63) % 2**64 - 2**63


def receivers(hosts: Sequence[str]) -> list[int]:
    """Returns, for each rank, the rank on the next host that stores its copy; empty if there is only one host."""
    names = list(dict.fromkeys(hosts))
    ranks = {name: [rank for rank, host in enumerate(hosts) if host == name] for name in names}
    following = {name: ranks[after] for name, after in zip(names, [*names[1:], names[0]], strict=True)}
    found = [following[host][ranks[host].index(rank) % len(following[host])] for rank, host in enumerate(hosts)]
    return found if len(names) > 1 else []


def transfers_for(
    missing: Sequence[Sequence[T]], offers: Sequence[Collection[T]], owners: Sequence[int]
) -> dict[tuple[int, int], list[T]] | None:
    """Returns the items to send, by source and receiver, or None if no rank offers one of them.

    The arguments are indexed by rank. Ranks with the same owner share what they receive, so they take turns.
    """
    askers: dict[tuple[int, T], list[int]] = {}
    for rank, items in enumerate(missing):
        for item in items:
            askers.setdefault((owners[rank], item), []).append(rank)
    transfers: dict[tuple[int, int], list[T]] = {}
    for turn, ((_, item), ranks) in enumerate(askers.items()):
        if not (sources := [source for source, offer in enumerate(offers) if item in offer]):
            return None
        receiver = ranks[turn % len(ranks)]
        transfers.setdefault((sources[receiver % len(sources)], receiver), []).append(item)
    return dict(sorted(transfers.items()))


def own_host() -> str:
    """The name of this rank's node."""
    return os.environ.get(NODE) or socket.gethostname()


def _number_of(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode())
