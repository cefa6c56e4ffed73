"""The file format of checkpoints that consist of the ranks' shares: ``KIND_STEP_ATTEMPT/rank-N.share``.

A file holds a prefix of a staging buffer, its `Description`, and the `_END` trailer. Each host can therefore write
independently and at full disk speed, and each tensor is stored once. Tensor checksums are verified on read.

`REGULAR` checkpoints rotate. The next complete one replaces all `EMERGENCY` checkpoints, which may also have the files
``rank-N.whole`` and ``rank-N.copy``.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import struct
import zlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from seamark._checkpoint_files.files import fsync, make_directory, names_in
from seamark._checkpoint_files.streams import Streaming
from seamark._storage.memory.description import Description, decode
from seamark._storage.memory.retention import Version

REGULAR, EMERGENCY = KINDS = "step", "snapshot"
_FOLDER = re.compile(r"(step|snapshot)_([0-9]{8,})_[0-9a-f]{16}")
_FILE = re.compile(r"rank-[0-9]+\.(?:share|whole|copy)(?P<unfinished>\.[0-9a-f]{8}\.tmp)?")
_END = struct.Struct("<QI18s")
"""The length and the checksum of the description, and `_SIGNATURE`."""
_SIGNATURE = b"seamark snapshot 1"


def folder_of(directory: Path, version: Version, kind: str = EMERGENCY) -> Path:
    """Returns the folder for the files of a snapshot version."""
    return directory / f"{kind}_{version.step:08d}_{version.attempt}"


def folders_in(directory: Path, kinds: Collection[str] = KINDS) -> dict[Path, int]:
    """Returns all snapshot folders in ``directory``, complete or not, mapped to their steps."""
    matches = filter(None, map(_FOLDER.fullmatch, names_in(directory)))
    return {directory / match[0]: int(match[2]) for match in matches if match[1] in kinds}


def files_in(folder: Path) -> list[Path]:
    """Returns the snapshot files in ``folder`` that were written completely."""
    return [folder / name for name in names_in(folder) if (match := _FILE.fullmatch(name)) and not match["unfinished"]]


def has_all_shares(folder: Path) -> bool:
    """Returns whether each rank has finished its file of a regular checkpoint. It may raise an OSError."""
    files = files_in(folder)
    found = next(filter(None, map(description_in, files)), None)
    return found is not None and len(files) == found.version.ranks


def name_of(description: Description) -> str:
    """Returns the file name for the described snapshot."""
    kind = "copy" if description.share is None else "share" if description.size == description.share else "whole"
    return f"rank-{description.rank}.{kind}"


def write(
    folder: Path,
    description: Description,
    pieces: Iterable[bytes | memoryview],
    streaming: Streaming,
    check: Callable[[], object] = bool,
) -> None:
    """Atomically writes a snapshot file, unless it exists or ``check`` raises an error after the data is written."""
    path = folder / name_of(description)
    if path.exists():
        return
    make_directory(path.parent)
    unfinished, header = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp"), description.encode()
    try:
        with open(unfinished, "xb") as file:
            for piece in pieces:
                streaming.write(file, file.tell(), piece)
            check()
            file.write(header + _END.pack(len(header), zlib.crc32(header), _SIGNATURE))
            file.flush()
            os.fsync(file.fileno())
        unfinished.rename(path)
    finally:
        unfinished.unlink(missing_ok=True)
    fsync(path.parent)


def description_in(path: Path) -> Description | None:
    """Reads a snapshot file's description.

    Returns None if the file is truncated or its trailer is corrupt, and raises an OSError if it can't be read.
    """
    with open(path, "rb") as file:
        if (end := file.seek(0, os.SEEK_END) - _END.size) < 0:
            return None
        length, checksum, signature = _END.unpack(os.pread(file.fileno(), _END.size, end))
        header = os.pread(file.fileno(), length, end - length) if signature == _SIGNATURE and length <= end else b""
    found = decode(header) if zlib.crc32(header) == checksum else None
    return found if found and found.size == end - length else None


def remove_until(directory: Path, step: float, *, after: int = -1, kinds: Collection[str] = (EMERGENCY,)) -> None:
    """Removes checkpoints later than ``after`` and up to ``step``, ignoring errors and unrelated files."""
    with contextlib.suppress(OSError):
        for folder, saved in folders_in(directory, kinds).items():
            if after < saved <= step and not folder.is_symlink():
                remove_folder(folder)


def remove_folder(folder: Path) -> None:
    """Removes the files of one checkpoint, ignoring errors and unrelated files."""
    with contextlib.suppress(OSError):
        for name in filter(_FILE.fullmatch, names_in(folder)):
            (folder / name).unlink(missing_ok=True)
        folder.rmdir()
