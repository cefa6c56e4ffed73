"""Reads the ``tails`` in which 0.5.0 to 0.7.0 recorded the last bytes that a run had appended to each log."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import NamedTuple

SLOT = struct.Struct("<dIIqqq")


class Tail(NamedTuple):
    """The bytes from ``start`` to ``end``, which one rank has appended without another writer in between.

    Attributes:
        at: the time of the last write.
        file: a checksum of the path.
        first: the size of the file before the run has appended anything.
    """

    at: float
    file: int
    rank: int
    first: int
    start: int
    end: int


def tail_in(slot: bytes) -> Tail | None:
    """Returns the tail in a slot of the file or of an output list; None if that is empty, or has another format."""
    return Tail(*SLOT.unpack(slot)) if len(slot) == SLOT.size and any(slot) else None


def stored_tails(directory: str) -> list[Tail]:
    """Returns the tails in a run's directory."""
    try:
        table = Path(directory, "tails").read_bytes()
    except OSError:
        return []
    slots = (table[at : at + SLOT.size] for at in range(0, len(table), SLOT.size))
    return list(filter(None, map(tail_in, slots)))
