"""Writes the bytes of a saved state in one pass from front to back, for periodic saves and the last save alike."""

from __future__ import annotations

from typing import BinaryIO

from seamark.checkpointing.files import write_back
from seamark.checkpointing.marks import CheckpointError

PIECE_BYTES = 16 << 20


class Streaming:
    """Keeps only a file's last pieces in the page cache, because it is unlikely to be read soon.

    Attributes:
        is_cancelled: another thread sets it to make the write fail after its present piece.
    """

    is_cancelled = False

    def write(self, file: BinaryIO, size: int, data: bytes | memoryview) -> None:
        """Appends to a file that has so many bytes."""
        rest = memoryview(data)
        while piece := rest[: PIECE_BYTES - size % PIECE_BYTES]:
            file.write(piece)
            size, rest = size + len(piece), rest[len(piece) :]
            if size % PIECE_BYTES == 0:
                if self.is_cancelled:
                    raise CheckpointError(f"{file.name} is not needed any more.")
                # The disk works on the last two pieces while the next one is copied.
                write_back(file.fileno(), max(0, size - 2 * PIECE_BYTES))
