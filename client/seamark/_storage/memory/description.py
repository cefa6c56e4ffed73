"""What a slot says about the snapshot in it. A saved snapshot has the same, so new fields come last, with a default.

The writer of the last save reads it, so nothing here imports torch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import msgspec
import xxhash

from seamark._state.layout import Fingerprint
from seamark._state.schema import Content, Shard
from seamark._storage.memory.retention import Version

PREFIX = "snapshot "
ELSEWHERE = -1
"""The offset of a tensor that another rank has stored."""


class Entry(msgspec.Struct, array_like=True):
    """One object of a state: its skeleton (``_state/encoding.py``), and its tensors with their offsets."""

    skeleton: bytes
    contents: list[Content]
    offsets: list[int]

    def fingerprint(self) -> Fingerprint:
        """Equal for equal objects."""
        size = len(self.skeleton) + sum(content.size for content in self.contents)
        return Fingerprint(size, xxhash.xxh3_64_intdigest(msgspec.msgpack.encode((self.skeleton, self.contents))))


class Description(msgspec.Struct, array_like=True):
    """The snapshot of one rank.

    Attributes:
        shard: the rank's part of the model.
        entries: by the keys of the packed state.
        size: the bytes of data in the slot.
        mirrored: the first bytes of these, which a copy on another host has.
        share: the first bytes that this rank has to save if all ranks save. None in a copy.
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

    def encode(self) -> bytes:
        """As the header of a slot."""
        return msgspec.msgpack.encode(self)


def decode(header: bytes) -> Description | None:
    """The description in a header; None if it has none."""
    try:
        return msgspec.msgpack.decode(header, type=Description)
    except msgspec.DecodeError:
        return None


def is_complete(descriptions: Collection[Description]) -> bool:
    """Whether these are of one version, and have all its ranks and all their tensors."""
    versions, ranks = {found.version for found in descriptions}, {found.rank for found in descriptions}
    if [version.ranks for version in versions] != [len(ranks)]:
        return False
    stored = {content for description in descriptions for content, _ in description.stored()}
    entries = (entry for description in descriptions for entry in description.entries.values())
    return all(content in stored for entry in entries for content in entry.contents if content.size)
