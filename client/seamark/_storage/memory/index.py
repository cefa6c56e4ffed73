"""Restores a state from snapshots, either in host memory or in an emergency checkpoint.

Each tensor is looked up by checksum in all snapshots of the step: the rank's own, that of a rank on the same host that
stored it for both, or one on another host. A tensor that fails its checksum is treated as missing.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, cast

import torch

from seamark._base.environment import NODE
from seamark._state.checksums import matches
from seamark._state.encoding import unpack
from seamark._state.layout import Fingerprint, check_divisible, layout_of, similar_rank
from seamark._state.resharding import NewPart
from seamark._state.schema import Content, Shard
from seamark._state.transfer import exchange
from seamark._storage.interface import Found, Template
from seamark._storage.memory.description import Description, Entry, decode
from seamark._storage.memory.packing import LARGE_STATE
from seamark._storage.memory.retention import Kept, StoredSnapshot, Version, kept_after_fault, restorable
from seamark._storage.memory.sharing import RankHost
from seamark._storage.memory.slots import SnapshotSlot, slots_in
from seamark._torch.group import gather, own_rank
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.stops.fence import InvalidStateError

log = logging.getLogger("seamark.snapshots")

Wanted = Content | int
"""An item to look up: a tensor, given by its checksum, or a snapshot description, given by its rank."""


class HasSnapshot(Protocol):
    """A staging buffer or a snapshot file. For a file in a bucket, call ``fetch(offset, size)`` before reading."""

    description: Description | None

    def for_reading(self) -> memoryview:
        """Returns the snapshot's tensor data."""


class OnHost:
    """An index of the tensors and descriptions of one snapshot version that are available on this host."""

    def __init__(self, slots: Iterable[HasSnapshot], version: Version) -> None:
        self._descriptions: dict[int, Description] = {}
        self._places: dict[Content, list[tuple[memoryview, int, Any]]] = {}
        self.is_damaged = False
        for slot in slots:
            if (description := slot.description) and description.version == version:
                self._descriptions[description.rank] = description
                data = slot.for_reading() if description.size else memoryview(b"")
                fetch = getattr(slot, "fetch", None)
                for content, offset in description.stored():
                    self._places.setdefault(content, []).append((data, offset, fetch))

    def unchecked(self, content: Content) -> torch.Tensor:
        """Returns the bytes of a tensor that this host is known to have, without verifying its checksum."""
        return next(self._candidates(content))

    def _candidates(self, content: Content) -> Iterator[torch.Tensor]:
        for data, offset, fetch in self._places.get(content, ()):
            if fetch:
                fetch(offset, content.size)
            yield torch.frombuffer(data, dtype=torch.uint8, count=content.size, offset=offset)

    def read(self, wanted: Wanted) -> torch.Tensor | None:
        """Returns the bytes of a tensor or snapshot description, or None if they are missing or corrupt.

        Tensor data is not copied.
        """
        if isinstance(wanted, int):
            found = self._descriptions.get(wanted)
            return torch.frombuffer(bytearray(found.encode()), dtype=torch.uint8) if found else None
        for data in self._candidates(wanted):
            if matches(data, wanted):
                return data
            self.is_damaged = True
        return None if wanted.size else torch.empty(0, dtype=torch.uint8, device="cpu")


def state_of(
    entries: Mapping[str, Entry], bytes_with: Callable[[Content], torch.Tensor], *, may_copy: bool = True
) -> dict[str, Any]:
    """Rebuilds a packed state. Its tensors are views of what ``bytes_with`` returns, so equal tensors share memory."""
    state: dict[str, Any] = {}
    dtypes: dict[Content, torch.dtype] = {}
    for entry in entries.values():
        contents = iter(entry.contents)

        def fill_next(tensor: torch.Tensor) -> None:
            if (content := next(contents)).size:  # noqa: B023 - it is called in this turn of the loop
                data = bytes_with(content)
                # torch.save refuses views of the same memory with two dtypes, as zeros of the same size would be.
                data = (
                    data if dtypes.setdefault(content, tensor.dtype) == tensor.dtype or not may_copy else data.clone()
                )
                tensor.set_(data.view(tensor.dtype).view(tensor.shape))

        state |= cast(dict[str, Any], unpack(entry.skeleton, fill_next))
    return state


class SnapshotView(NamedTuple):
    """A zero-copy view of this rank's complete snapshot in the staging buffers."""

    description: Description
    on_host: OnHost

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Returns the fingerprints of the snapshot's objects, keyed by name."""
        return {name: entry.fingerprint() for name, entry in self.description.entries.items()}

    def select(self, names: Collection[str]) -> dict[str, Any]:
        """Returns the objects called ``names`` from the snapshot's packed state."""
        return state_of({name: self.description.entries[name] for name in names}, self.on_host.unchecked)

    def check(self, refusal: str) -> None:
        """Raises an InvalidStateError if the snapshot was corrupted, or overwritten after a restart, during a save."""
        contents = {content for entry in self.description.entries.values() for content in entry.contents}
        if not all(matches(self.on_host.unchecked(content), content) for content in contents if content.size):
            raise InvalidStateError(
                f"{refusal}: its snapshot has changed in the host's memory. The next one will be saved"
            )


class SnapshotFinder:
    """Finds and restores snapshots across all ranks. Construct it and call its methods on all ranks.

    Args:
        slots: the staging buffers or files that this rank can read.
        memory: an id that is equal on ranks that can read the same ``slots``.
        when_damaged: the warning to show on a checksum mismatch.
        more: extra data to all-gather, which saves one collective per restart.

    Attributes:
        places: each rank's host and memory id.
    """

    def __init__(self, slots: Sequence[HasSnapshot], memory: str, when_damaged: str, more: Any = None) -> None:
        self._rank, self._slots, self._when_damaged = own_rank(), slots, when_damaged
        place = RankHost(own_host(), memory)
        described = (slot.description for slot in slots if slot.description)
        stored = [StoredSnapshot(found.version, found.rank, place.host) for found in described]
        places, by_rank, self._more = zip(*gather((place, stored, more)), strict=True)
        self.places: list[RankHost] = list(places)
        self._stored: set[StoredSnapshot] = set().union(*by_rank)
        self._neighbours = [rank for rank, other in enumerate(self.places) if other.memory == place.memory]
        self._has_received = False

    def newest(self, until: int) -> Version | None:
        """The newest version that seems complete, up to this step."""
        return next((version for version in restorable(self._stored) if version.step <= until), None)

    def restore(self, shards: Sequence[Shard], template: Template) -> tuple[Version, Found] | tuple[None, None]:
        """Returns the latest version that all ranks can restore, and this rank's state for the current ``shards``."""
        for version in restorable(self._stored):
            on_host, self._has_received = OnHost(self._slots, version), False
            state = self._state(on_host, version, shards, template)
            if on_host.is_damaged:
                tell_user(self._when_damaged)
            if state is not None:
                return version, Found(
                    version.step, state, "other host" if self._has_received else "memory", version.ranks
                )
            log.warning("the snapshot of step %d is skipped: a part of it is missing or damaged", version.step)
        return None, None

    def _state(
        self, on_host: OnHost, version: Version, shards: Sequence[Shard], template: Template
    ) -> dict[str, Any] | None:
        """Restores this rank's state, resharding it if needed. Returns None on all ranks if any rank fails to."""
        if version.ranks == len(shards):
            if not (own := self._descriptions(on_host, [self._rank])):
                return None
            if all(gather(own[0].shard == shards[self._rank])):
                return self._entries(on_host, own[0].entries)
        if not (before := self._descriptions(on_host, range(version.ranks))):
            return None
        old_shards = [description.shard for description in before]
        fingerprints = [{name: entry.fingerprint() for name, entry in old.entries.items()} for old in before]
        layout = layout_of(old_shards, fingerprints)
        check_divisible(layout.differing, version.ranks, len(shards))
        if set(old_shards) == set(shards):
            alike = [rank for rank, shard in enumerate(old_shards) if shard == shards[self._rank]]
            return self._entries(on_host, before[similar_rank(self._rank, alike)].entries)
        new = NewPart(template())
        for shard in dict.fromkeys(old_shards):
            if (part := self._entries(on_host, before[old_shards.index(shard)].entries)) is None:
                return None
            new.add(part)
        entries = before[similar_rank(self._rank, range(version.ranks))].entries
        by_rank = self._entries(on_host, {name: entries[name] for name in layout.by_rank & entries.keys()})
        return None if by_rank is None else new.state() | by_rank

    def _descriptions(self, on_host: OnHost, ranks: Collection[int]) -> list[Description]:
        found = self._obtain(on_host, ranks)
        return [] if found is None else [*filter(None, (decode(bytes(found[rank].numpy())) for rank in ranks))]

    def _entries(self, on_host: OnHost, entries: Mapping[str, Entry]) -> dict[str, Any] | None:
        found = self._obtain(
            on_host, dict.fromkeys(content for entry in entries.values() for content in entry.contents)
        )
        if found is None:
            return None
        return state_of(entries, found.__getitem__)

    def _obtain(self, on_host: OnHost, needed: Collection[Wanted]) -> dict[Wanted, torch.Tensor] | None:
        """Fetches the ``needed`` items locally or from other hosts. Returns None on all ranks if any is unavailable."""
        found = {wanted: data for wanted in needed if (data := on_host.read(wanted)) is not None}
        missing: list[list[Wanted]] = gather([wanted for wanted in needed if wanted not in found])
        if not any(missing):
            return found
        # The ranks of a host take turns, so that each rank that asks has one there that answers.
        served = (rank for rank in range(len(missing)) if self._neighbours[rank % len(self._neighbours)] == self._rank)
        asked = {wanted for rank in served for wanted in missing[rank]}
        offered = {wanted: data for wanted in asked if (data := on_host.read(wanted)) is not None}
        offers: list[set[Wanted]] = gather(set(offered))
        transfers: dict[tuple[int, int], list[Wanted]] = {}
        for rank, of_rank in enumerate(missing):
            for wanted in of_rank:
                if not (sources := [source for source, offer in enumerate(offers) if wanted in offer]):
                    return None
                transfers.setdefault((rank, sources[rank % len(sources)]), []).append(wanted)
        routes = [(source, rank) for rank, source in sorted(transfers)]
        received = exchange(routes, lambda rank: [offered[wanted] for wanted in transfers[rank, self._rank]])
        for source, pieces in received.items():
            found |= zip(transfers[self._rank, source], pieces, strict=True)
            self._has_received = True
        return found


class SnapshotIndex(SnapshotFinder):
    """Finds the snapshots held in the memory of the job's hosts.

    Attributes:
        outlives: whether the memory of all ranks outlives their processes.
        has_large_slots: whether the staging buffers on any host total at least `LARGE_STATE` bytes.
    """

    _slots: list[SnapshotSlot]

    def __init__(self, memory: HostMemory, *, outlives: bool) -> None:
        slots = [slot for slots in slots_in(memory).values() for slot in slots]
        when_damaged = (
            f"a snapshot in the memory of {own_host()} does not match its checksum, and is not used. If this happens "
            "again, check that host's memory"
        )
        super().__init__(slots, memory.id, when_damaged, (outlives, memory.used_bytes() >= LARGE_STATE))
        outliving, large = zip(*self._more, strict=True)
        self.outlives, self.has_large_slots = all(outliving), any(large)

    def go_on_from(self, version: Version | None) -> Kept:
        """Drops the snapshots that are obsolete when resuming from ``version``, and returns the rest.

        No rank may take a new snapshot before the next collective.
        """
        kept = kept_after_fault(self._stored, version)
        if self._rank == self._neighbours[0]:
            for slot in self._slots:
                if slot.version and slot.version not in kept.versions():
                    slot.clear()
        return kept


def own_host() -> str:
    """The name of this rank's node."""
    return os.environ.get(NODE) or socket.gethostname()
