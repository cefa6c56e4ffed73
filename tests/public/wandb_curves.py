"""Reads the points in the files that W&B writes in offline mode."""

import re
import struct
from collections.abc import Iterator
from pathlib import Path

BLOCK, HEADER = 32768, 7
WHOLE, LAST_PART = 1, 4
OF_THE_MACHINE = re.compile(r"time|_s$|speed|throughput|per_sec|_per_s|mfu|mem|^_wandb")


def wandb_points(work: Path) -> dict[str, object]:
    """The number of runs, and each value by its step. As on W&B's server, the first point of a step counts."""
    files = sorted(path for path in work.rglob("run-*.wandb") if path.parent == path.parent.resolve())
    points: dict[str, object] = {"W&B: runs": len({path.name for path in files})} if files else {}
    for path in files:
        for step, row in rows_in(path):
            for name, value in row.items():
                if not OF_THE_MACHINE.search(name):
                    points.setdefault(f"W&B: {name} at step {step}", value)
    return points


def rows_in(path: Path) -> Iterator[tuple[int, dict[str, str]]]:
    from wandb.proto.wandb_internal_pb2 import Record

    for data in _records(path.read_bytes()):
        record = Record.FromString(data)
        if record.HasField("history"):
            row = {item.key or ".".join(item.nested_key): item.value_json for item in record.history.item}
            yield int(row.pop("_step", record.history.step.num)), row


def _records(data: bytes) -> Iterator[bytes]:
    """The complete records of a log in LevelDB's format, which a kill may have cut off."""
    at = HEADER
    record = b""
    while at + HEADER <= len(data):
        if (left := BLOCK - at % BLOCK) < HEADER:
            at += left
            continue
        _, size, kind = struct.unpack_from("<IHB", data, at)
        at += HEADER + size
        record += data[at - size : at]
        if kind in (WHOLE, LAST_PART) and at <= len(data):
            yield record
            record = b""
