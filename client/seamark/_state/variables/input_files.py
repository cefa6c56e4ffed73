"""Saves a file or a memmap that the script reads as its path and position, and opens it again."""

from __future__ import annotations

import bz2
import codecs
import csv
import gc
import gzip
import io
import lzma
import mmap
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any

import numpy as np

from seamark._base.user_code import is_users_file

OPENERS: dict[str, Callable[[str], Any]] = {
    "FileIO": io.FileIO,
    "BufferedReader": lambda path: open(path, "rb"),  # noqa: SIM115 - the script closes it
    "GzipFile": gzip.GzipFile,
    "BZ2File": bz2.BZ2File,
    "LZMAFile": lzma.LZMAFile,
}
"""For each class of binary files, by its stored name: the function that opens one for reading."""
MARGINS = (1 << 16, 1 << 20, 1 << 24)
"""How many bytes around a text file's position are searched for the ends of lines, in successive tries."""

_CSV_READER = type(csv.reader(()))
_BINARY = (io.FileIO, io.BufferedReader, gzip.GzipFile, bz2.BZ2File, lzma.LZMAFile)


def is_input_file(thing: Any) -> bool:
    """Whether ``thing`` is a file that is open only for reading and can seek, or an ``mmap``."""
    if type(thing) is mmap.mmap:
        return not thing.closed
    try:
        binary = _binary(thing)
        return type(binary) in _BINARY and not binary.closed and not binary.writable() and bool(binary.seekable())
    except (OSError, ValueError):  # its buffer is detached, or its descriptor is closed
        return False


def file_of_reader(thing: Any) -> Any:
    """Returns the uncompressed file of a ``csv.reader`` or ``DictReader``, which read no line ahead, or None."""
    reader = vars(thing).get("reader") if issubclass(type(thing), csv.DictReader) else thing
    files = filter(is_input_file, gc.get_referents(reader)) if type(reader) is _CSV_READER else ()
    return next((file for file in files if type(_binary(file)) is io.BufferedReader), None)


def read_header(reader: Any) -> None:
    """Makes a ``csv.DictReader`` read its first row, before its file is moved to a later one."""
    if isinstance(reader, csv.DictReader):
        reader.fieldnames = reader.fieldnames


def position_in(file: Any) -> int | None:
    """Returns the position of an input file, for ``seek``. Returns None if it can't be read without a risk."""
    # Asking a text file for its position changes its decoder for a moment.
    if type(file) is io.TextIOWrapper and _has_other_threads():
        return None
    try:
        return int(file.tell())
    except OSError:
        return _position_after_next(file) if type(file) is io.TextIOWrapper else None


def bytes_read(file: Any) -> int:
    """Returns how far an input file has read, with what it has read ahead. Any file has this, unlike a position."""
    return int(_binary(file).tell())


def packed_file(file: Any) -> tuple[Any, ...] | None:
    """Returns the node for an input file: "file", its path, its class, how it decodes text, and its position."""
    if (position := position_in(file)) is None:
        return None
    if type(file) is mmap.mmap:
        # It does not know its file, so only one of the setup can be restored.
        return "file", "", "mmap", None, str(position)
    text = (file.encoding, file.errors, _newline_of(file)) if type(file) is io.TextIOWrapper else None
    # The position in a text file may have more than 64 bits.
    return "file", _path_of(file), type(_binary(file)).__name__, text, str(position)


def reopened_file(present: Any, path: str, kind: str, text: tuple[str, str, str | None] | None) -> Any:
    """Returns ``present`` if it is that file, and otherwise opens it. Raises `OSError` if it does not exist."""
    if is_input_file(present) and _path_of(present) == path and (type(present) is io.TextIOWrapper) == bool(text):
        return present
    binary = OPENERS[kind](path)
    return io.TextIOWrapper(binary, *text) if text else binary


def seek(file: Any, position: int) -> bool:
    """Moves an input file to a result of `position_in`. Returns False if the file is closed, or too short by now."""
    if not is_input_file(file):
        return False
    if type(file) is mmap.mmap and position > len(file):
        return False
    if position_in(file) != position:
        file.seek(position)
    binary = _binary(file)
    return type(binary) not in _BINARY[:2] or binary.tell() <= os.fstat(binary.fileno()).st_size


def packed_memmap(array: np.memmap[Any, Any]) -> tuple[Any, ...] | None:
    """Returns the node for a memmap: "memmap", its path, its mode, and the place and layout of its elements."""
    whole: Any = array
    while isinstance(whole.base, np.ndarray):
        whole = whole.base
    if not isinstance(whole.base, mmap.mmap) or array.filename is None or array.dtype.names or not array.size:
        return None
    offset = whole.offset + array.ctypes.data - whole.ctypes.data
    # That mode would empty the file.
    mode = "r+" if array.mode == "w+" else array.mode
    return "memmap", _relative(os.fspath(array.filename)), mode, offset, array.dtype.str, array.shape, array.strides


def reopened_memmap(present: Any, node: tuple[Any, ...]) -> Any:
    """Returns ``present`` if it fits ``node``, and otherwise maps the file. Raises `OSError` if that is too short."""
    if isinstance(present, np.memmap) and packed_memmap(present) == tuple(node):
        return present
    _, path, mode, offset, dtype, shape, strides = node
    if mode not in ("r", "r+", "c"):
        raise OSError(f"{mode} is no mode for reading")
    try:
        whole = np.memmap(path, np.uint8, mode)
        array = np.ndarray.__new__(np.memmap, shape, dtype, whole.base, offset, strides)
    except (TypeError, ValueError) as error:
        raise OSError(f"{path} is shorter than before") from error
    vars(array).update(vars(whole), offset=offset)
    return array


def _binary(file: Any) -> Any:
    return file.buffer if type(file) is io.TextIOWrapper else file


def _path_of(file: Any) -> str:
    """Returns the path by which the script has opened a file, or else the one that the kernel knows."""
    name, descriptor = getattr(file, "name", None), file.fileno()
    try:
        if isinstance(name, str | bytes | os.PathLike) and os.path.samestat(os.stat(name), os.fstat(descriptor)):
            return _relative(os.fsdecode(name))
    except OSError:  # the script has changed its directory
        pass
    return _relative(os.readlink(f"/proc/self/fd/{descriptor}"))


def _relative(path: str) -> str:
    """Makes a path below the working directory relative, because the next machine may have another one."""
    return path.removeprefix(os.getcwd() + os.sep)


def _newline_of(file: io.TextIOWrapper) -> str | None:
    """Returns the ``newline`` argument of a text file, which has no attribute for it."""
    referents = gc.get_referents(file)
    # The text that it has decoded comes later, but may look like this argument too.
    possible = ("",) if io.IncrementalNewlineDecoder in map(type, referents) else ("\n", "\r", "\r\n")
    return next((each for each in referents if type(each) is str and each in possible), None)


def _has_other_threads() -> bool:
    """Whether a thread other than this one is running the script's code, and so may be reading any file."""
    stacks = (frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident())
    return any(is_users_file(frame.f_code.co_filename) for top in stacks for frame, _ in traceback.walk_stack(top))


def _position_after_next(file: Any) -> int | None:
    """Returns the position of a text file whose ``tell`` fails because ``next()`` was called, and leaves it there.

    The file has decoded the bytes up to its buffer's position. This reads the lines that are left of these, counts
    as many ends of lines backwards in the bytes, and returns to the line that it finds.
    """
    # In these encodings, a line can't be decoded without the lines before it.
    if type(file.buffer) is not io.BufferedReader or codecs.lookup(file.encoding).name.startswith(("iso2022", "hz")):
        return None
    lines = _EncodedLines(file)
    chunk_end = file.buffer.tell()
    if not lines.can_decode_after(chunk_end):
        return None
    first = line = file.readline()
    whole_lines = 0
    while line.endswith(lines.endings) and file.buffer.tell() == chunk_end:
        line = file.readline()
        whole_lines += 1
    start = lines.position_at(lines.start_of_line(chunk_end, whole_lines))
    file.seek(start)
    # The script may have read a part of that line.
    used = len(file.readline()) - len(first)
    file.seek(start)
    # This makes tell() work again.
    file.flush()
    file.read(used)
    return int(file.tell())


class _EncodedLines:
    """Finds the lines of a text file in its bytes, without moving it.

    Attributes:
        endings: how the lines end that the file returns.
    """

    def __init__(self, file: Any) -> None:
        self._file = file
        self._size = os.fstat(file.fileno()).st_size
        self._newline = _newline_of(file)
        self.endings = (self._newline,) if self._newline else ("\n", "\r")
        decoder = codecs.getincrementaldecoder(file.encoding)("ignore")
        decoder.decode(head := self._read(0, 4))
        self._state = decoder.getstate()[1]
        """The decoder's state after the byte order mark."""
        name = codecs.lookup(file.encoding).name
        is_big_endian = name.endswith("-be") or head.startswith((codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE))
        width = {"utf-16": 2, "utf-32": 4}.get(name[:6], 1)
        self._unit: np.dtype[Any] = np.dtype(f"{'>' if is_big_endian else '<'}u{width}")

    def position_at(self, offset: int) -> int:
        """Returns the argument of ``seek`` for the start of a line. Its upper bits have the state of the decoder."""
        state = self._state if self._newline else self._state << 1
        return offset and offset | state << 64

    def start_of_line(self, offset: int, lines_back: int) -> int:
        """Returns the offset of the line that begins ``lines_back`` lines before the one that is open at ``offset``."""
        margin = MARGINS[0]
        while True:
            first = max(offset - margin, 0)
            ends = self._ends_between(first, offset)
            if len(ends) > lines_back:
                return ends[-1 - lines_back]
            if not first:
                return 0
            margin *= 16

    def can_decode_after(self, offset: int) -> bool:
        """Whether the line that is open at ``offset`` can be read, with all that the file would read ahead."""
        for margin in MARGINS:
            end = offset + 2 * margin
            if end >= self._size or self._ends_between(offset, offset + margin):
                start = self.start_of_line(offset, 0)
                decoder = codecs.getincrementaldecoder(self._file.encoding)(self._file.errors)
                if start:
                    decoder.setstate((b"", self._state))
                try:
                    decoder.decode(self._read(start, end), end >= self._size)
                except UnicodeError:
                    return False
                return True
        return False

    def _ends_between(self, first: int, end: int) -> list[int]:
        """Returns the offsets behind the ends of lines that a reader of these bytes can be sure of."""
        width = self._unit.itemsize
        first -= first % width
        data = self._read(first, end)
        units = np.frombuffer(data, self._unit, len(data) // width)
        is_feed = units == ord("\n")
        is_return = units == ord("\r")
        if self._newline == "\r\n":
            is_end = is_feed & np.concatenate(([False], is_return))[:-1]
        elif self._newline:
            is_end = units == ord(self._newline)
        else:
            # The reader holds back a carriage return until it sees whether a line feed follows.
            is_end = is_feed | (is_return & ~np.concatenate((is_feed, [end < self._size]))[1:])
        ends: list[int] = (first + (np.flatnonzero(is_end) + 1) * width).tolist()
        return ends

    def _read(self, first: int, end: int) -> bytes:
        return os.pread(self._file.fileno(), end - first, first)
