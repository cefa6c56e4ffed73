"""The metadata that describes the snapshot in a staging buffer.

Checkpoints of shares store the same structure, so new fields must come last and have a default. The emergency
checkpoint writer uses this module, so it must not import torch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

import msgspec
import xxhash

from seamark._state.layout import SMALL, Fingerprint, is_trained
from seamark._state.schema import Content, PackedState, Shard
from seamark._state.skeletons import read_skeleton
from seamark._storage.memory.retention import Version

ELSEWHERE = -1
"""The offset of a tensor that another rank has stored."""


class Entry(msgspec.Struct, array_like=True):
    """One object of a state: its skeleton (``_state/encoding.py``), and its tensors with their offsets."""

    skeleton: bytes
    contents: list[Content]
    offsets: list[int]

    def fingerprint(self) -> Fingerprint:
        """Returns the object's size and hash, which are equal for equal objects."""
        size = len(self.skeleton) + sum(content.size for content in self.contents)
        return Fingerprint(size, xxhash.xxh3_64_intdigest(msgspec.msgpack.encode((self.skeleton, self.contents))))


def fingerprints_of(entries: Mapping[str, Entry]) -> dict[str, Fingerprint]:
    """Returns the fingerprints of a state's objects. A large one that may differ by rank lists its tensors."""
    found = {name: entry.fingerprint() for name, entry in entries.items()}
    large = [name for name in found if found[name].size > SMALL and not is_trained(name, entries)]
    return found | {name: found[name]._replace(contents=tuple(entries[name].contents)) for name in large}


class Description(msgspec.Struct, array_like=True):
    """The metadata of one rank's snapshot.

    Attributes:
        shard: the rank's part of the model.
        entries: the objects of the packed state, by key.
        size: the bytes of data in the staging buffer.
        mirrored: the length of the data prefix that is replicated to another host.
        share: the length of the data prefix that this rank must save if all ranks save. None in a replicated copy.
    """

    version: Version
    rank: int
    shard: Shard
    entries: dict[str, Entry]
    size: int
    mirrored: int
    share: int | None = None

    def stored(self) -> Iterator[tuple[Content, int]]:
        """The tensors that are in the data, with their offsets."""
        for entry in self.entries.values():
            for content, offset in zip(entry.contents, entry.offsets, strict=True):
                if content.size and offset != ELSEWHERE and offset + content.size <= self.size:
                    yield content, offset

    def small_entry(self, key: str) -> PackedState:
        """Returns a packed state with only the entry ``key``, if the snapshot has it. It has None for each tensor."""
        entry = self.entries.get(key)
        return dict(read_skeleton(entry.skeleton)) if entry else {}

    def encode(self) -> bytes:
        """Serializes the description for the header of a staging buffer."""
        return msgspec.msgpack.encode(self)


def decode(header: bytes) -> Description | None:
    """The description in a header; None if it has none."""
    try:
        return msgspec.msgpack.decode(header, type=Description)
    except msgspec.DecodeError:
        return None


def is_complete(descriptions: Collection[Description]) -> bool:
    """Returns whether the descriptions belong to one snapshot version and cover all its ranks and tensors."""
    versions, ranks = {found.version for found in descriptions}, {found.rank for found in descriptions}
    if [version.ranks for version in versions] != [len(ranks)]:
        return False
    stored = {content for description in descriptions for content, _ in description.stored()}
    entries = (entry for description in descriptions for entry in description.entries.values())
    return all(content in stored for entry in entries for content in entry.contents if content.size)
