"""Finds the last row in the files of an offline W&B run. They are logs in LevelDB's format, which a kill cuts off."""

from __future__ import annotations

import contextlib
import struct
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

BLOCK = 32768
PART = struct.Struct("<IHB")
"""The checksum, size and kind of a part of a record. The file's own header is as long."""
WHOLE, FIRST, LAST = 1, 2, 4


def next_step(directories: Iterable[str], run: str) -> int:
    """Returns the step after the last row of the attempts that had these values of ``run.dir``, or 0."""
    steps = [0]
    for directory in directories:
        # The file may have stayed on another host.
        with contextlib.suppress(OSError):
            steps.append(_next_step_in(Path(directory).parent / f"run-{run}.wandb"))
    return max(steps)


def _next_step_in(path: Path) -> int:
    """Reads ever more of the file's end, because the whole may have gigabytes."""
    blocks = path.stat().st_size // BLOCK
    wanted = 8
    with path.open("rb") as file:
        while True:
            start = file.seek(max(blocks - wanted, 0) * BLOCK)
            steps = list(_steps_in(_records_in(file.read(), 0 if start else PART.size)))
            if steps or not start:
                return max(steps, default=-1) + 1
            wanted *= 8


def _steps_in(records: Iterable[bytes]) -> Iterator[int]:
    messages = sys.modules["wandb.proto.wandb_internal_pb2"]
    for data in records:
        # A loss of power may have left other bytes at the file's end.
        with contextlib.suppress(sys.modules["google.protobuf.message"].DecodeError, ValueError):
            if (record := messages.Record.FromString(data)).HasField("history"):
                values = {item.key or ".".join(item.nested_key): item.value_json for item in record.history.item}
                yield int(values.get("_step") or record.history.step.num)


def _records_in(data: bytes, at: int) -> Iterator[bytes]:
    """Yields the complete records in ``data``, which begins at a block, from the offset ``at`` on."""
    parts: list[bytes] = []
    while at + PART.size <= len(data):
        if (left := BLOCK - at % BLOCK) < PART.size:
            at += left
            continue
        _, size, kind = PART.unpack_from(data, at)
        at += PART.size + size
        if kind in (WHOLE, FIRST):
            parts = [data[at - size : at]]
        elif parts:
            parts.append(data[at - size : at])
        if kind in (WHOLE, LAST) and parts and at <= len(data):
            yield b"".join(parts)
            parts = []
