"""Snapshots on the disk, as the last save of a job leaves them: ``snapshot_STEP_ATTEMPT/rank-N.KIND``.

A file has the first bytes of a slot, their `Description`, and `_END`. So it is written as fast as the disk allows, and
by each host alone: a checkpoint would need torch, and all ranks to compare their states. The tensors' checksums are
verified when they are read. The next complete checkpoint replaces all saved snapshots.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import struct
import zlib
from pathlib import Path

from seamark._storage.memory.description import Description, decode
from seamark._storage.memory.retention import Version
from seamark.checkpointing.files import fsync, make_directory, names_in
from seamark.checkpointing.streams import Streaming

_FOLDER = re.compile(r"snapshot_([0-9]{8,})_([0-9a-f]{16})")
_FILE = re.compile(r"rank-[0-9]+\.(?:share|whole|copy)(?P<unfinished>\.[0-9a-f]{8}\.tmp)?")
_END = struct.Struct("<QI18s")
"""The length and the checksum of the description, and `_SIGNATURE`."""
_SIGNATURE = b"seamark snapshot 1"


def folder_of(directory: Path, version: Version) -> Path:
    """Where the files of a version belong."""
    return directory / f"snapshot_{version.step:08d}_{version.attempt}"


def folders_in(directory: Path) -> dict[Path, int]:
    """Returns all snapshot folders in ``directory``, complete or not, mapped to their steps."""
    return {directory / name: int(match[1]) for name in names_in(directory) if (match := _FOLDER.fullmatch(name))}


def files_in(folder: Path) -> list[Path]:
    """Returns the snapshot files in ``folder`` that were written completely."""
    return [folder / name for name in names_in(folder) if (match := _FILE.fullmatch(name)) and not match["unfinished"]]


def name_of(description: Description) -> str:
    """The name of its file."""
    kind = "copy" if description.share is None else "share" if description.size == description.share else "whole"
    return f"rank-{description.rank}.{kind}"


def write(directory: Path, description: Description, data: memoryview) -> None:
    """Writes the first ``description.size`` bytes whole or not at all, unless they are there already."""
    path = folder_of(directory, description.version) / name_of(description)
    if path.exists():
        return
    make_directory(path.parent)
    unfinished, header = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp"), description.encode()
    try:
        with open(unfinished, "xb") as file:
            Streaming().write(file, 0, data[: description.size])
            file.write(header + _END.pack(len(header), zlib.crc32(header), _SIGNATURE))
            file.flush()
            os.fsync(file.fileno())
        unfinished.rename(path)
    finally:
        unfinished.unlink(missing_ok=True)
    fsync(path.parent)


def description_in(path: Path) -> Description | None:
    """None if the file is cut off or its end is damaged. Raises an OSError if it can't be read."""
    with open(path, "rb") as file:
        if (end := file.seek(0, os.SEEK_END) - _END.size) < 0:
            return None
        length, checksum, signature = _END.unpack(os.pread(file.fileno(), _END.size, end))
        header = os.pread(file.fileno(), length, end - length) if signature == _SIGNATURE and length <= end else b""
    found = decode(header) if zlib.crc32(header) == checksum else None
    return found if found and found.size == end - length else None


def remove_until(directory: Path, step: float, *, after: int = -1) -> None:
    """Removes the versions up to this step, as far as that is possible. Files with other names stay."""
    with contextlib.suppress(OSError):
        for folder, saved in folders_in(directory).items():
            if after < saved <= step and not folder.is_symlink():
                with contextlib.suppress(OSError):
                    for name in filter(_FILE.fullmatch, names_in(folder)):
                        (folder / name).unlink(missing_ok=True)
                    folder.rmdir()
