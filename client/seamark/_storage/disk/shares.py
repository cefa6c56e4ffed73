"""Prepares what a rank writes of a checkpoint, so that each distinct tensor is stored once.

In a *plain* checkpoint, the lowest rank of each model shard writes a file that ``torch.load`` reads. In a *divided*
one, each rank writes its `RankShare` (``snapshot_files``).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace

from seamark._checkpoint_files.saving import SaveGuard
from seamark._objects.chunks import CHUNK_BYTES, Piece
from seamark._state.checksums import memory_at
from seamark._state.encoding import host_pieces, pack
from seamark._state.layout import SMALL, Fingerprint, Layout, layout_of
from seamark._state.schema import Content, PackedState, Shard
from seamark._state.state_dicts import copied
from seamark._storage.memory.description import ELSEWHERE, Description
from seamark._storage.memory.index import ShareView, SnapshotView
from seamark._storage.memory.packing import ALIGNMENT, Packed
from seamark._storage.memory.retention import Version
from seamark._storage.memory.sharing import RankHost, find_roles
from seamark._torch.group import own_rank
from seamark._torch.tensors import tensors_by_path, tensors_in, tree_map_only
from seamark._worker.stops import fence


class RankShare(NamedTuple):
    """A rank's file of a divided checkpoint. ``guard`` tells whether ``pieces`` has yielded the right bytes."""

    description: Description
    pieces: Callable[[], Iterable[Piece]]
    guard: SaveGuard | None


def share_of_snapshot(snapshot: SnapshotView) -> RankShare:
    """Returns this rank's share of a snapshot, which is the prefix of its staging buffer."""
    size = snapshot.description.share or 0
    view = ShareView(replace(snapshot.description, size=size), snapshot.data[:size])
    return RankShare(view.description, lambda: [view.data], view)


def share_of_state(packed: Packed, contents: list[Content], version: Version, shards: Sequence[Shard]) -> RankShare:
    """Returns this rank's share of the live state, which streams through a buffer of a few megabytes. Collective."""
    keys = packed.keys()
    checksums = {key: contents[number] for key, number in keys.items()}
    roles = find_roles(checksums, shards, [RankHost("", "")] * version.ranks)
    assert roles is not None
    of_others = {number for key, number in keys.items() if not roles[key].saves} | packed.aliases()
    own = [number for number, size in enumerate(packed.sizes) if size and number not in of_others]
    offsets, size = [ELSEWHERE] * len(contents), 0
    for number in own:
        offsets[number] = size
        size += packed.sizes[number] + -packed.sizes[number] % ALIGNMENT

    def pieces() -> Iterator[Piece]:
        for number in own:
            for piece in host_pieces(packed.tensors[number], CHUNK_BYTES):
                yield bytes(memory_at(piece.data_ptr(), piece.nbytes))
            yield bytes(-packed.sizes[number] % ALIGNMENT)

    entries = packed.entries(contents, offsets)
    description = Description(version, own_rank(), shards[own_rank()], entries, size, 0, size)
    return RankShare(description, pieces, fence.current)


class PlainPart(NamedTuple):
    """What a rank has to know of a plain checkpoint: its layout, and the fingerprints on the writer of its part."""

    layout: Layout
    writers: dict[str, Fingerprint]


def plain_parts(
    objects: Sequence[dict[str, Fingerprint]], shards: Sequence[Shard], *, may_divide: bool, shares_storage: bool
) -> Sequence[PlainPart | None]:
    """Returns each rank's `PlainPart`, or None for each if a divided checkpoint is smaller and allowed."""
    layout = layout_of(shards, objects)
    if may_divide and repeated_bytes(layout, objects, shares_storage=shares_storage) > SMALL:
        return [None] * len(shards)
    writers = writers_of(layout.parts)
    # Only the tensors of the objects that differ by rank are compared with the writer's.
    large = {writer: _with_tensors(objects[writer], layout.by_rank) for writer in set(writers)}
    without, parts = PlainPart(layout, {}), {writer: PlainPart(layout, found) for writer, found in large.items()}
    return [parts[writer] if large[writer] else without for writer in writers]


def _with_tensors(objects: Mapping[str, Fingerprint], names: Container[str]) -> dict[str, Fingerprint]:
    return {name: found for name, found in objects.items() if name in names and found.contents}


def writers_of(parts: Sequence[Shard]) -> list[int]:
    """Returns, for each rank, the lowest rank that has the same part."""
    firsts: dict[Shard, int] = {}
    return [firsts.setdefault(part, rank) for rank, part in enumerate(parts)]


def for_writers(objects: Sequence[PackedState | None], parts: Sequence[Shard]) -> list[dict[int, PackedState]]:
    """Returns, for each rank, the objects that other ranks have sent for the part that it writes."""
    found: list[dict[int, PackedState]] = [{} for _ in parts]
    for rank, (sent, writer) in enumerate(zip(objects, writers_of(parts), strict=True)):
        if sent is not None:
            found[writer][rank] = sent
    return found


def repeated_bytes(layout: Layout, objects: Sequence[Mapping[str, Fingerprint]], *, shares_storage: bool) -> int:
    """Returns the bytes of large objects that a plain checkpoint would store more than once.

    ``shares_storage`` is whether its format stores a tensor once, however many objects of a file have it.
    """
    writers = set(writers_of(layout.parts))
    stored = [
        found
        for rank, of_rank in enumerate(objects)
        for name, found in of_rank.items()
        if found.size > SMALL and (rank in writers or (name in layout.by_rank and not shares_storage))
    ]
    distinct = {part for found in stored for part in found.contents or [found]}
    return sum(part.size for found in stored for part in found.contents or [found]) - sum(
        each.size for each in distinct
    )


@dataclass
class _OfWriter:
    """Stands for a tensor that the writer of a plain checkpoint has too, at this index of the same object."""

    number: int


def without_writers_tensors(
    objects: PackedState, own: Mapping[str, Fingerprint], writers: Mapping[str, Fingerprint]
) -> PackedState:
    """Copies a rank's own objects for the writer of a plain checkpoint, except for the tensors that it has already."""
    found = {}
    for name, value in objects.items():
        pairs = zip(own[name].contents, writers[name].contents if name in writers else (), strict=False)
        equal = {number for number, (mine, theirs) in enumerate(pairs) if mine == theirs}
        found[name] = copied(_replaced(value, equal) if equal and _has_same_order(value) else value)
    return found


def _has_same_order(value: Any) -> bool:
    """Returns whether torch's tree utilities find the tensors of ``value`` in the order of its fingerprint."""
    return [*map(torch.Tensor.data_ptr, tensors_in(value))] == [*map(torch.Tensor.data_ptr, pack(value)[1])]


def _replaced(value: Any, numbers: Container[int]) -> Any:
    counter = itertools.count()
    return tree_map_only(
        torch.Tensor, lambda tensor: _OfWriter(at) if (at := next(counter)) in numbers else tensor, value
    )


def with_writers_tensors(objects: PackedState, state: PackedState, own: Mapping[str, Fingerprint]) -> PackedState:
    """Undoes `without_writers_tensors` on the writer, so that the objects share memory with its ``state``."""

    def restored(value: Any, tensors: Sequence[torch.Tensor]) -> Any:
        return tree_map_only(_OfWriter, lambda each: tensors[each.number], value)

    large = [name for name in objects if name in own and own[name].contents]
    return objects | {name: restored(objects[name], tensors_in(state[name])) for name in large}


def bytes_in_file(state: PackedState) -> int:
    """Estimates the size of a state's file, in which tensors with the same memory are stored once."""
    tensors = tensors_by_path(state).values()
    return sum({(tensor.data_ptr(), tensor.nbytes): tensor.nbytes for tensor in tensors}.values())
