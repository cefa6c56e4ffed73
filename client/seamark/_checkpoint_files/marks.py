"""The ``.done`` marker, which records a checkpoint's size and checksum and proves that Seamark wrote the file."""

from __future__ import annotations

import json
import os
import re
from typing import NamedTuple

from seamark._migrations.markers import is_unchanged_since_marker

FORMATS = {1: ("sha256", 64), 2: ("xxh3_128", 32)}
"""Maps a marker's format version to the name of its digest and the digest's length in hex digits."""
MARKER_LIMIT = 512  # bytes; a marker has about 150
PRECISIONS_NS = (1, 100, 1_000, 1_000_000, 1_000_000_000)
"""Precisions of file times: network file systems and archives such as tar store them less precisely than a local
disk."""


class CheckpointError(Exception):
    """A checkpoint can't be written, trusted or read. The message says which file, why, and what to do."""

    __module__ = "seamark.checkpoints"


class Marker(NamedTuple):
    """What Seamark has recorded about a ``.pt`` file.

    Attributes:
        size: the file size in bytes.
        digest: the file's digest in lower-case hexadecimal. Its length identifies the algorithm.
        mtime_ns: when Seamark last wrote the file; None if it is not known.
        adopted: the file existed with exactly this content before Seamark saved it, so it is not Seamark's.
    """

    size: int
    digest: str
    mtime_ns: int | None = None
    adopted: bool = False

    def encode(self) -> bytes:
        version = 1 if is_sha256(self.digest) else 2
        fields = {"format": version, "size": self.size, FORMATS[version][0]: self.digest, "mtime_ns": self.mtime_ns}
        return json.dumps(fields | ({"adopted": True} if self.adopted else {})).encode() + b"\n"

    def unchanged(self, file: os.stat_result, marker: os.stat_result) -> bool:
        """Whether Seamark wrote this file and no program has written it since. Then only a disk can have damaged it.

        ``file`` and ``marker`` are the results of lstat(2) for the two.
        """
        # A damaged disk can make a file shorter, but not longer.
        if self.adopted or file.st_size > self.size:
            return False
        if self.mtime_ns is None:
            return is_unchanged_since_marker(file, marker)
        return file.st_mtime_ns in [self.mtime_ns // precision * precision for precision in PRECISIONS_NS]


def is_sha256(digest: str) -> bool:
    """Returns whether ``digest`` is a SHA-256 (marker format 1), judging by its length."""
    return len(digest) == FORMATS[1][1]


def parse(data: bytes) -> Marker:
    """Parse a marker.

    Raises:
        ValueError: this version of Seamark can't read it; the message says why.
    """
    if not data:
        raise ValueError("it is empty")
    if len(data) > MARKER_LIMIT:
        raise ValueError(f"it is longer than {MARKER_LIMIT} bytes")
    fields = json.loads(data)
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    version, size, mtime_ns = (fields.get(name) for name in ("format", "size", "mtime_ns"))
    if type(version) is not int or version not in FORMATS:
        raise ValueError(f"its format is {version!r}, and this version of Seamark reads format 1 or 2")
    if type(size) is not int or size < 0:
        raise ValueError(f"its size is {size!r}, not a number of bytes")
    kind, digits = FORMATS[version]
    if not isinstance(digest := fields.get(kind), str) or not re.fullmatch("[0-9a-f]" * digits, digest):
        raise ValueError(f"its {kind} is {digest!r}, not {digits} hexadecimal digits")
    if mtime_ns is not None and type(mtime_ns) is not int:
        raise ValueError(f"its mtime_ns is {mtime_ns!r}, not a number of nanoseconds")
    return Marker(size, digest, mtime_ns, adopted=fields.get("adopted", False) is not False)
