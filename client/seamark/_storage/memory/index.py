"""Restores a state from snapshots, either in host memory or in a checkpoint that consists of the ranks' shares.

Each tensor is looked up by checksum in all snapshots of the step: the rank's own, that of a rank on the same host that
stored it for both, or one on another host. A tensor that fails its checksum is treated as missing.
What comes from another host or from a bucket comes once for each host, into its ``HostInbox``, unless it was
prefetched.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, cast

import torch

from seamark._checkpoint_files.saving import writing
from seamark._objects.chunks import ChunkedFile, DamagedObject
from seamark._state.checksums import matches
from seamark._state.encoding import unpack
from seamark._state.layout import Fingerprint, check_divisible, layout_of, similar_rank
from seamark._state.resharding import NewPart
from seamark._state.schema import Content, Shard
from seamark._state.transfer import exchange
from seamark._storage.inbox import HostInbox
from seamark._storage.interface import Found, Template
from seamark._storage.memory.description import Description, Entry, decode, fingerprints_of
from seamark._storage.memory.packing import ALIGNMENT, LARGE_STATE
from seamark._storage.memory.retention import Kept, Version, restorable_among
from seamark._storage.memory.sharing import RankHost, own_host, transfers_for
from seamark._storage.memory.slots import SnapshotSlot, slots_in
from seamark._storage.prefetch.arrived import prefetched
from seamark._torch.group import barrier, decide, gather, own_rank
from seamark._worker.connection.notices import tell_user
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.stops.fence import InvalidStateError

log = logging.getLogger("seamark.snapshots")

Wanted = Content | int
"""An item to look up: a tensor, given by its checksum, or a snapshot description, given by its rank."""
Obtained = dict[Wanted, torch.Tensor]
Receive = Callable[[list[list[Any]], list[set[Any]], Obtained], Obtained | None]
"""Gets this rank's missing items, given what each rank misses, what each offers, and this rank's own offers."""


class HasSnapshot(Protocol):
    """A staging buffer or a snapshot file. One in a bucket also has a ``name``, and a chunked ``file``."""

    description: Description | None

    def for_reading(self) -> memoryview:
        """Returns the snapshot's tensor data."""


class OnHost:
    """An index of the tensors and descriptions of one snapshot version that are available on this host."""

    def __init__(self, slots: Iterable[HasSnapshot], version: Version) -> None:
        self._descriptions: dict[int, Description] = {}
        self._places: dict[Content, list[tuple[memoryview | ChunkedFile, int]]] = {}
        self._remote: dict[ChunkedFile, str] = {}
        self.is_damaged = False
        for slot in slots:
            if (description := slot.description) and description.version == version:
                self._descriptions[description.rank] = description
                if file := getattr(slot, "file", None):
                    self._remote[file] = slot.name  # type: ignore[attr-defined]
                data = file or (slot.for_reading() if description.size else memoryview(b""))
                for content, offset in description.stored():
                    self._places.setdefault(content, []).append((data, offset))

    def download(self, contents: Collection[Content]) -> None:
        """Downloads tensors from a bucket together with the host's other ranks, so each comes once. Collective."""
        sizes = {name: file.size for file, name in self._remote.items()}
        inbox = HostInbox(sizes, sum(content.size for content in contents))
        ranges: dict[ChunkedFile, list[tuple[int, int]]] = {file: [] for file in self._remote}
        for content in contents:
            for file, offset in self._places.get(content, [])[:1]:
                ranges[cast(ChunkedFile, file)].append((offset, content.size))
        for file, name in self._remote.items():
            file.share(inbox.region(name))
        for waits, file in itertools.product((False, True), ranges):
            # A tensor's checksum shows the damage.
            with contextlib.suppress(DamagedObject), writing():
                file.fetch_all(ranges[file], waits=waits)

    def unchecked(self, content: Content) -> torch.Tensor:
        """Returns the bytes of a tensor that this host is known to have, without verifying its checksum."""
        return next(self._candidates(content))

    def _candidates(self, content: Content) -> Iterator[torch.Tensor]:
        for data, offset in self._places.get(content, ()):
            if isinstance(data, ChunkedFile):
                with contextlib.suppress(DamagedObject), writing():
                    data.fetch(offset, content.size)
            yield _bytes_in(data.data if isinstance(data, ChunkedFile) else data, offset, content.size)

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
    """A zero-copy view of this rank's complete snapshot in the staging buffers. ``data`` is the rank's own buffer."""

    description: Description
    on_host: OnHost
    data: memoryview

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Returns the fingerprints of the snapshot's objects, keyed by name."""
        return fingerprints_of(self.description.entries)

    def select(self, names: Collection[str]) -> dict[str, Any]:
        """Returns the objects called ``names`` from the snapshot's packed state."""
        return state_of({name: self.description.entries[name] for name in names}, self.on_host.unchecked)

    def check(self, refusal: str) -> None:
        """Raises an InvalidStateError if the snapshot was corrupted, or overwritten after a restart, during a save."""
        contents = {content for entry in self.description.entries.values() for content in entry.contents}
        _check(((content, self.on_host.unchecked(content)) for content in contents if content.size), refusal)


class ShareView(NamedTuple):
    """The prefix of a staging buffer that its rank saves. The description has the size of that prefix."""

    description: Description
    data: memoryview

    def check(self, refusal: str) -> None:
        """As `SnapshotView.check`, for these bytes alone."""
        places = self.description.stored()
        _check(((content, _bytes_in(self.data, offset, content.size)) for content, offset in places), refusal)


def _check(tensors: Iterable[tuple[Content, torch.Tensor]], refusal: str) -> None:
    if not all(matches(data, content) for content, data in tensors):
        raise InvalidStateError(f"{refusal}: its snapshot has changed in the host's memory. The next one will be saved")


def _bytes_in(data: memoryview, offset: int, size: int) -> torch.Tensor:
    return torch.frombuffer(data, dtype=torch.uint8, count=size, offset=offset)


class SnapshotFinder:
    """Finds and restores snapshots across all ranks. Construct it and call its methods on all ranks.

    Args:
        slots: the staging buffers or files that this rank can read.
        memory: an id that is equal on ranks that can read the same ``slots``.
        when_damaged: the warning to show on a checksum mismatch.
        is_remote: whether the slots are files in a bucket.
        more: extra data to all-gather, which saves one collective per restart.

    Attributes:
        places: each rank's host and memory id.
    """

    def __init__(
        self, slots: Sequence[HasSnapshot], memory: str, when_damaged: str, more: Any = None, *, is_remote: bool = False
    ) -> None:
        self._is_remote = is_remote
        self._rank, self._slots, self._when_damaged = own_rank(), slots, when_damaged
        place = RankHost(own_host(), memory)
        places, self._more = zip(*gather((place, more)), strict=True)
        self.places: list[RankHost] = list(places)
        described = (slot.description for slot in slots if slot.description)
        seen = tuple(sorted((found.version, found.rank) for found in described))
        self._restorable = decide(seen, lambda told: restorable_among(told, [other.host for other in self.places]))
        self._neighbours = [rank for rank, other in enumerate(self.places) if other.memory == place.memory]
        self._has_received = False

    def newest(self, until: int) -> Version | None:
        """The newest version that seems complete, up to this step."""
        return next((version for version in self._restorable.complete if version.step <= until), None)

    def restore(self, shards: Sequence[Shard], template: Template) -> tuple[Version, Found] | tuple[None, None]:
        """Returns the latest version that all ranks can restore, and this rank's state for the current ``shards``."""
        for version in self._restorable.complete:
            on_host, self._has_received = OnHost(self._slots, version), False
            state = self._state(on_host, version, shards, template)
            if on_host.is_damaged:
                tell_user(self._when_damaged)
            if state is not None:
                return version, Found(
                    version.step, state, "other host" if self._has_received else "memory", version.ranks
                )
            if self._rank == 0:
                log.warning("the state of step %d is skipped: a part of it is missing or damaged", version.step)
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
        layout = layout_of(old_shards, [fingerprints_of(old.entries) for old in before])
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
        found = self._obtain(on_host, ranks, self._receive_alone)
        return [] if found is None else [*filter(None, (decode(bytes(found[rank].numpy())) for rank in ranks))]

    def _entries(self, on_host: OnHost, entries: Mapping[str, Entry]) -> dict[str, Any] | None:
        contents = dict.fromkeys(content for entry in entries.values() for content in entry.contents)
        early = prefetched(contents)
        self._has_received |= bool(early)
        rest = [content for content in contents if content not in early]
        if self._is_remote:
            on_host.download(rest)
        found = self._obtain(on_host, rest, self._receive_for_host)
        return None if found is None else state_of(entries, (found | early).__getitem__)

    def _obtain(self, on_host: OnHost, needed: Collection[Wanted], receive: Receive) -> Obtained | None:
        """Fetches the ``needed`` items locally or from other hosts. Returns None on all ranks if any is unavailable."""
        found = {wanted: data for wanted in needed if (data := on_host.read(wanted)) is not None}
        missing: list[list[Wanted]] = gather([wanted for wanted in needed if wanted not in found])
        if not any(missing):
            return found
        # The ranks of a host take turns, so that each rank that asks has one there that answers.
        served = (rank for rank in range(len(missing)) if self._neighbours[rank % len(self._neighbours)] == self._rank)
        asked = {wanted for rank in served for wanted in missing[rank]}
        offered = {wanted: data for wanted in asked if (data := on_host.read(wanted)) is not None}
        if (received := receive(missing, gather(set(offered)), offered)) is None:
            return None
        self._has_received |= bool(received)
        return found | received

    def _receive_alone(self, missing: list[list[Any]], offers: list[set[Any]], offered: Obtained) -> Obtained | None:
        if (transfers := transfers_for(missing, offers, range(len(missing)))) is None:
            return None
        received = exchange(transfers, lambda rank: [offered[wanted] for wanted in transfers[self._rank, rank]])
        pairs = (zip(transfers[source, self._rank], pieces, strict=True) for source, pieces in received.items())
        return dict(itertools.chain(*pairs))

    def _receive_for_host(self, missing: list[list[Any]], offers: list[set[Any]], offered: Obtained) -> Obtained | None:
        if not set().union(*missing) <= set().union(*offers):
            return None
        offsets, size = dict[Content, int](), 0
        for content in dict.fromkeys(content for rank in self._neighbours for content in missing[rank]):
            offsets[content], size = size, size + content.size + -content.size % ALIGNMENT
        inbox = HostInbox({self.places[self._rank].memory: size}, size)
        region = inbox.region(self.places[self._rank].memory)
        transfers = transfers_for(missing, offers, inbox.owners) or {}

        def tensors_for(receiver: int) -> dict[str, Any]:
            return {"": {str(at): offered[content] for at, content in enumerate(transfers[self._rank, receiver])}}

        def places_for(source: int) -> dict[str, Any]:
            ranges = [(offsets[content], content.size) for content in transfers[source, self._rank]]
            for each in ranges:
                region.allocate(*each)
            return {"": {str(at): _bytes_in(region.writable, *each) for at, each in enumerate(ranges)}}

        exchange(transfers, tensors_for, places_for)
        barrier()
        return {content: _bytes_in(region.readable, offsets[content], content.size) for content in missing[self._rank]}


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
        kept = self._restorable.kept_after_fault(version)
        if self._rank == self._neighbours[0]:
            for slot in self._slots:
                # An earlier one stays until its buffer is needed, because an edited script may resume from it.
                is_earlier = slot.version and version and slot.version.step < version.step
                if slot.version and slot.version not in kept.versions() and not is_earlier:
                    slot.clear()
        return kept
