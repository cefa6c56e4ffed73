"""The files with the results of ``seamark.batches``.

A directory belongs to one data set, which ``seamark.json`` describes. Every process appends to a file of its own, and
nothing is removed. ``seamark.accepted`` says which lease completed each shard; readers ignore results under other
leases. The records of a shard cover it without a gap, including batches that were left out. So a reader can tell a
sample that was left out from one that was lost.
"""

from __future__ import annotations

import io
import mmap
import os
import secrets
import struct
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from seamark._base.files import UNFINISHED, fsync
from seamark._base.files import write as write
from seamark._checkpoint_files.files import make_directory
from seamark._protocol.messages import Dataset

DESCRIPTION = "seamark.json"
ACCEPTED = "seamark.accepted"
SUFFIX = ".results"
OPEN_FILES = 100
MAGIC = b"SMR1"
ARRAY = 1
"""The msgpack extension code of a NumPy array, whose bytes are a ``.npy`` file."""
_HEADER = struct.Struct("<4sI7QI")


class ResultsError(RuntimeError):
    """Results can't be saved in a directory, or can't be read from it; the message says what to do."""


class Record(NamedTuple):
    """The range of a shard that one saved batch covers. Positions are relative to the start of the shard.

    The samples from ``start`` to ``stop`` have results. Those from ``begin`` to ``start`` and from ``stop`` to ``end``
    were left out. ``resumed_from`` is the lease with the samples before the first record of this lease; 0 if there are
    none.
    """

    lease_id: int
    resumed_from: int
    begin: int
    start: int
    stop: int
    end: int


class ResultLocation(NamedTuple):
    """Where the results of a record are."""

    file: Path
    offset: int
    length: int
    checksum: int


def claim(directory: Path, spec: Dataset) -> None:
    """Reserve the directory for this data set, unless it has it already.

    Raises:
        ResultsError: the directory has other files, or results of another data set.
    """
    make_directory(directory)
    known = description(directory)
    if known is None:
        if others := [name for name in os.listdir(directory) if not name.startswith((UNFINISHED, DESCRIPTION))]:
            raise ResultsError(f"{directory} has other files ({others[0]}): give results a directory of their own")
        with suppress(FileExistsError):
            write(directory / DESCRIPTION, msgspec.json.encode(spec), replace=False)
        known = description(directory)
    if known != spec:
        raise ResultsError(
            f"{directory} has results of data set {_described(known)}, and this is {_described(spec)}: "
            "choose another directory, or remove that one"
        )


def description(directory: Path) -> Dataset | None:
    """The data set whose results are in a directory; None without a description.

    Raises:
        ResultsError: the file with the description has something else.
    """
    path = directory / DESCRIPTION
    try:
        return msgspec.json.decode(path.read_bytes(), type=Dataset)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise ResultsError(f"{path} is not Seamark's ({error}): choose another directory") from error


def _described(spec: Dataset | None) -> str:
    return "unknown" if spec is None else f"{spec.name} (size {spec.size}, shard_size {spec.shard_size})"


class ResultFile:
    """The file of one process in a claimed directory, created with its first records.

    A forked child shares the open file with its parent. Only ``sync`` writes, at offsets that it knows itself.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / f"{secrets.token_hex(8)}{SUFFIX}"
        self._descriptor = -1
        self._size = 0
        self._waiting: list[bytes] = []

    def append(self, record: Record, results: Any) -> None:
        """Add a record, which the next ``sync`` writes to disk.

        Raises:
            TypeError: a result has a type that can't be saved.
        """
        body = _encode(results) if record.start < record.stop else b""
        header = _HEADER.pack(MAGIC, 0, *record, len(body), zlib.crc32(body))
        self._waiting += [header[:4], zlib.crc32(header[8:]).to_bytes(4, "little"), header[8:], body]

    def sync(self) -> None:
        """Write all added records to disk.

        Raises:
            OSError: they can't be written. The next call tries it again.
        """
        if not self._waiting:
            return
        data = memoryview(b"".join(self._waiting))
        try:
            if self._descriptor < 0:
                self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
                fsync(self.path.parent)
            written = 0
            while written < len(data):
                written += os.pwrite(self._descriptor, data[written:], self._size + written)
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise OSError(error.errno, f"results could not be written: {error.strerror}", str(self.path)) from error
        self._size += len(data)
        self._waiting.clear()

    def close(self) -> None:
        """Close the file; records that were not synced are lost."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def records(directory: Path) -> Iterator[tuple[Record, ResultLocation]]:
    """All complete records in a directory. A killed process may have left an incomplete one at the end of its file."""
    for name in sorted(os.listdir(directory)):
        if name.endswith(SUFFIX):
            yield from _records(directory / name)


def _records(path: Path) -> Iterator[tuple[Record, ResultLocation]]:
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if not size:
            return
        with closing(mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ)) as content:
            offset = 0
            while offset + _HEADER.size <= size:
                magic, header_checksum, *record, length, checksum = _HEADER.unpack_from(content, offset)
                body = offset + _HEADER.size
                if magic != MAGIC or zlib.crc32(content[offset + 8 : body]) != header_checksum or body + length > size:
                    return
                yield Record(*record), ResultLocation(path, body, length, checksum)
                offset = body + length


class Reader:
    """Reads results, and keeps the most recently used files open."""

    def __init__(self) -> None:
        self._open: dict[Path, int] = {}

    def read(self, place: ResultLocation) -> Any:
        """The results of a record: a list, or an array with a row for each sample.

        Raises:
            ResultsError: the file is damaged.
        """
        descriptor = self._open.pop(place.file, -1)
        if descriptor < 0:
            if len(self._open) == OPEN_FILES:
                os.close(self._open.pop(next(iter(self._open))))
            descriptor = os.open(place.file, os.O_RDONLY | os.O_CLOEXEC)
        self._open[place.file] = descriptor
        body = b""
        while len(body) < place.length and (
            part := os.pread(descriptor, place.length - len(body), place.offset + len(body))
        ):
            body += part
        if zlib.crc32(body) != place.checksum:
            raise ResultsError(f"{place.file} is damaged at byte {place.offset}: restore it from a copy")
        return _decode(body)

    def __reduce__(self) -> tuple[type[Reader], tuple[()]]:
        return Reader, ()

    def __del__(self) -> None:
        for descriptor in self._open.values():
            os.close(descriptor)


def _encode_array(value: Any) -> Any:
    if not hasattr(value, "__array__"):
        kinds = "text, bytes, numbers, arrays, or lists and dicts of them"
        raise TypeError(f"a result can't be of type {type(value).__name__}: give {kinds}")
    array = np.asarray(value)
    if array.dtype.hasobject:
        raise TypeError("a result can't be an array of objects: give a list")
    if not array.ndim:
        return array.item()
    written = io.BytesIO()
    np.lib.format.write_array(written, array, allow_pickle=False)
    return msgspec.msgpack.Ext(ARRAY, written.getvalue())


def _decode_array(code: int, data: memoryview) -> Any:
    if code != ARRAY:
        raise ResultsError(f"a result of kind {code} was written by a newer release of Seamark: read it with that one")
    return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)


_encode = msgspec.msgpack.Encoder(enc_hook=_encode_array).encode
_decode = msgspec.msgpack.Decoder(ext_hook=_decode_array).decode
