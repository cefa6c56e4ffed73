"""Saves a file or a memmap that the script reads as its path and position, and opens it again."""

from __future__ import annotations

import bz2
import codecs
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


def position_in(file: Any) -> int | None:
    """Returns the position of an input file, for ``seek``. Returns None if it can't be read without a risk."""
    # Asking a text file for its position changes its decoder for a moment.
    if type(file) is io.TextIOWrapper and _has_other_threads():
        return None
    try:
        return int(file.tell())
    except OSError:
        return _position_after_next(file) if type(file) is io.TextIOWrapper else None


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
    texts = (each for each in gc.get_referents(file) if type(each) is str)
    return next((text for text in texts if text in ("", "\n", "\r", "\r\n")), None)


def _has_other_threads() -> bool:
    """Whether a thread other than this one is running the script's code, and so may be reading any file."""
    stacks = (frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident())
    return any(is_users_file(frame.f_code.co_filename) for top in stacks for frame, _ in traceback.walk_stack(top))


def _position_after_next(file: Any) -> int | None:
    """Returns the position of a text file whose ``tell`` fails because ``next()`` was called, and leaves it there.

    The file has decoded the bytes up to its buffer's position. This reads the lines that are left of these, counts
    as many line feeds backwards in the bytes, and returns to the line that it finds.
    """
    if type(file.buffer) is not io.BufferedReader or _newline_of(file) in ("\r", "\r\n"):
        return None
    chunk_end = file.buffer.tell()
    if not _has_plain_lines(file, chunk_end):
        return None
    first = line = file.readline()
    line_feeds = 0
    while line.endswith("\n") and file.buffer.tell() == chunk_end:
        line, line_feeds = file.readline(), line_feeds + 1
    start = _start_of_line(file.fileno(), chunk_end, line_feeds)
    file.seek(start)
    # The script may have read a part of that line.
    used = len(file.readline()) - len(first)
    file.seek(start)
    # This makes tell() work again.
    file.flush()
    file.read(used)
    return int(file.tell())


def _start_of_line(descriptor: int, offset: int, lines_back: int) -> int:
    """Returns the offset of the line that begins ``lines_back`` lines before the one with the byte at ``offset``."""
    while offset:
        size = min(offset, MARGINS[0])
        offset -= size
        before, *lines = os.pread(descriptor, size, offset).rsplit(b"\n", lines_back + 1)
        if len(lines) > lines_back:
            return offset + len(before) + 1
        lines_back -= len(lines)
    return 0


def _has_plain_lines(file: Any, offset: int) -> bool:
    """Whether the text around ``offset`` can be decoded from the start of any line, and each ends with a line feed."""
    if "\n".encode(file.encoding).removeprefix(codecs.BOM_UTF8) != b"\n" or file.encoding.startswith("iso2022"):
        return False
    for margin in MARGINS:
        first = max(offset - 2 * margin, 0)
        data = os.pread(file.fileno(), offset + 2 * margin - first, first)
        begin = data.find(b"\n", 0, margin) + 1 if first else 0
        is_at_end = first + len(data) < offset + 2 * margin
        if (first and not begin) or not (is_at_end or b"\n" in data[offset - first : -margin]):
            continue
        try:
            codecs.getincrementaldecoder(file.encoding)(file.errors).decode(data[begin:], is_at_end)
        except UnicodeError:
            return False
        return data.removesuffix(b"" if is_at_end else b"\r").count(b"\r") == data.count(b"\r\n")
    return False
