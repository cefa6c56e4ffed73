"""Decides which rank stores each replicated tensor, and which rank on another host receives each snapshot.

The ranks compare checksums once. After that they only check, by one number in each step's vote, that the tensors are
still equal. If they are not, that snapshot does not count, and the ranks compare again.

The comparison begins with sums, which show the tensors that are equal on all ranks or on the ranks of each model shard.
Only the checksums of the other tensors go to rank 0.
"""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import xxhash

from seamark._base.environment import NODE
from seamark._state.schema import Shard
from seamark._torch.group import combine, hand_out, own_rank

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


Checksums = Mapping[TensorKey, object]
Roles = dict[TensorKey, Role]
Sums = dict[TensorKey, list[int]]
"""For each tensor, a sum that is 0 if it is equal on all ranks, and one that is 0 if it is equal within each shard."""


class Replicas:
    """The ranks that have an equal tensor, in ascending order. ``places`` is indexed by rank."""

    def __init__(self, ranks: Sequence[int], places: Sequence[RankHost]) -> None:
        self._ranks, self._places = ranks, places
        self._by_memory: dict[str, list[int]] = {}
        for rank in ranks:
            self._by_memory.setdefault(places[rank].memory, []).append(rank)
        self._memories = list(self._by_memory)
        self._spans_hosts = len({places[rank].host for rank in ranks}) > 1

    def role(self, rank: int, key: TensorKey) -> Role:
        """Returns what one of these ranks does with the tensor."""
        memory, number = self._places[rank].memory, _number_of(key)
        near = self._by_memory[memory]
        # The ranks take turns, so that all GPUs copy at the same time. Not in strict order: tensors repeat their sizes.
        stores = near[number % len(near)] == rank
        saves = stores and self._memories[(number >> 32) % len(self._memories)] == memory
        return Role(stores, stores and not self._spans_hosts, self._ranks[0], len(self._ranks), saves)

    def term(self, rank: int, key: TensorKey, checksum: object) -> int:
        """Returns a rank's part of a sum that is 0 only if all these ranks have the tensor with the same checksum."""
        weight = 1 - len(self._ranks) if rank == self._ranks[0] else 1
        return weight * _number_of((key, self._ranks[0], checksum)) % 2**64


class Comparison:
    """One rank's rules for the first stage of the comparison. ``shards`` and ``places`` are indexed by rank."""

    def __init__(self, rank: int, own: Checksums, shards: Sequence[Shard], places: Sequence[RankHost]) -> None:
        self._rank, self._own = rank, own
        of_shard = [other for other, shard in enumerate(shards) if shard == shards[rank]]
        self._guesses = Replicas(range(len(shards)), places), Replicas(of_shard, places)

    def terms(self) -> Sums:
        """Returns this rank's part of the sums."""
        return {key: [guess.term(self._rank, key, own) for guess in self._guesses] for key, own in self._own.items()}

    def roles(self, sums: Sums) -> Roles:
        """Returns the roles for the tensors whose replicas the sums show."""
        shown = (key for key in self._own if 0 in sums[key])
        return {key: self._guesses[sums[key].index(0)].role(self._rank, key) for key in shown}


def added(parts: Sequence[Sums | None]) -> Sums | None:
    """Adds the sums of several ranks. The result is None if one of them is."""
    total: Sums = {}
    for part in parts:
        if part is None:
            return None
        for key, terms in part.items():
            total[key] = [(old + new) % 2**64 for old, new in zip(total.get(key, (0, 0)), terms, strict=True)]
    return total


def roles_of(checksums: Sequence[Checksums], places: Sequence[RankHost]) -> list[Roles]:
    """Returns each rank's roles, given the checksums of all ranks."""
    equal: dict[tuple[TensorKey, object], list[int]] = {}
    for rank, own in enumerate(checksums):
        for key_and_checksum in own.items():
            equal.setdefault(key_and_checksum, []).append(rank)
    roles: list[Roles] = [{} for _ in checksums]
    for (key, _), ranks in equal.items():
        replicas = Replicas(ranks, places)
        for rank in ranks:
            roles[rank][key] = replicas.role(rank, key)
    return roles


def find_roles(
    own: Checksums | None, shards: Sequence[Shard], places: Sequence[RankHost], group: Any = None
) -> Roles | None:
    """Compares the ranks' tensors, and returns this rank's roles; None if a rank has no checksums. Collective."""
    comparison = Comparison(own_rank(), own or {}, shards, places)
    sums = combine(None if own is None else comparison.terms(), added, group)
    if sums is None or own is None:
        return None
    roles = comparison.roles(sums)
    if any(all(each) for each in sums.values()):
        others = {key: checksum for key, checksum in own.items() if key not in roles}
        roles |= hand_out(others, functools.partial(roles_of, places=places), group)
    return {key: roles[key] for key in own}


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
    by_host: dict[str, list[int]] = {}
    for rank, host in enumerate(hosts):
        by_host.setdefault(host, []).append(rank)
    if len(by_host) < 2:
        return []
    groups, found = list(by_host.values()), [0] * len(hosts)
    for ranks, following in zip(groups, [*groups[1:], groups[0]], strict=True):
        for number, rank in enumerate(ranks):
            found[rank] = following[number % len(following)]
    return found


def transfers_for[T: Hashable](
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
