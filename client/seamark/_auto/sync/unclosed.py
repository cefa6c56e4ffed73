"""Completes the files that a finished script has left open, as Python would do after their last upload."""

from __future__ import annotations

import contextlib
import gc
import io
import sys
from collections.abc import Iterable
from typing import Any

from seamark._base.user_code import is_users_class

BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
WRITERS = (
    "pyarrow.parquet.ParquetWriter",
    "h5py.File",
    "zipfile.ZipFile",
    "gzip.GzipFile",
    "bz2.BZ2File",
    "lzma.LZMAFile",
    "compression.zstd.ZstdFile",
)
"""The classes that write the end of their file when an object is deleted. Each may write into one of the later ones."""
READING_MODES = ("r", "rb", 1)
"""Before Python 3.13, the mode of a gzip file is a number."""


def complete_open_files() -> None:
    """Closes the objects of `WRITERS`, and flushes all other files. Call it after the script's exit handlers."""
    objects = gc.get_objects()
    kinds = set(map(type, objects))
    buffered = [each for each in objects if type(each) in BUFFERED_FILES]
    _flush(buffered)
    # Such a method may still write to a file.
    if any("__del__" in vars(kind) and is_users_class(kind) for kind in kinds):
        return
    for writer in _imported_writers():
        subclasses = {kind for kind in kinds if writer in kind.__mro__}
        _close(each for each in (objects if subclasses else ()) if type(each) in subclasses)
    _flush(buffered)


def _imported_writers() -> list[type]:
    places = (name.rpartition(".") for name in WRITERS)
    return [kind for module, _, name in places if (kind := getattr(sys.modules.get(module), name, None))]


def _flush(files: Iterable[Any]) -> None:
    for file in files:
        with contextlib.suppress(OSError, ValueError, RuntimeError):
            file.flush()


def _close(writers: Iterable[Any]) -> None:
    for writer in writers:
        # The file then stays open, and the upload names it.
        with contextlib.suppress(Exception):
            if getattr(writer, "mode", "w") not in READING_MODES:
                writer.close()
