"""Writes checkpoint data sequentially in a single pass, for both periodic and emergency checkpoints."""

from __future__ import annotations

from typing import BinaryIO

from seamark._checkpoint_files.files import write_back
from seamark._checkpoint_files.marks import CheckpointError

PIECE_BYTES = 16 << 20


class Streaming:
    """Writes a file while keeping only its last chunks in the page cache, as it is unlikely to be read soon.

    Attributes:
        is_cancelled: set by another thread to make the write fail after the current chunk.
    """

    is_cancelled = False

    def write(self, file: BinaryIO, size: int, data: bytes | memoryview) -> None:
        """Appends ``data`` to ``file``, which is currently ``size`` bytes long."""
        rest = memoryview(data)
        while piece := rest[: PIECE_BYTES - size % PIECE_BYTES]:
            file.write(piece)
            size, rest = size + len(piece), rest[len(piece) :]
            if size % PIECE_BYTES == 0:
                if self.is_cancelled:
                    raise CheckpointError(f"{file.name} is not needed any more.")
                # The disk works on the last two pieces while the next one is copied.
                write_back(file.fileno(), max(0, size - 2 * PIECE_BYTES))
