"""Completing the files that a worker has left open. The interpreter does this by freeing them, which a worker skips.

The files are found among the objects of the garbage collector. It does not list frozen objects (`gc.freeze`), and going
through all objects of torch takes a tenth of a second. So the keeper notes its own files once, before it freezes them.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import io
import sys
import weakref
from _io import _IOBase
from collections.abc import Iterable
from itertools import compress, repeat
from typing import Any

_preloaded: list[weakref.ref[Any]] = []


def note_preloaded_files() -> None:
    """Note the files that modules have opened, and flush them: otherwise each worker would write their buffers."""
    files = _unfrozen_files()
    _call("flush", files)
    _preloaded.extend(map(weakref.ref, files))


class OpenFiles:
    """The files of one worker. It is created before the script runs."""

    def __init__(self) -> None:
        # If the script freezes its files, it freezes this one too.
        self._canary = io.BytesIO()

    def complete(self) -> None:
        """Write what freeing the files would write: the buffers of Python and C, and the ends of compressed files."""
        files = _unfrozen_files()
        if not any(file is self._canary for file in files):
            gc.unfreeze()
            files = _unfrozen_files()
        preloaded = [file() for file in _preloaded]
        everything = [sys.stdout, sys.stderr, *files, *preloaded]
        _call("flush", everything)
        # Other workers still use the preloaded files. The members of an archive are closed before the archive.
        shared = set(map(id, preloaded))
        layers = [file for file in files if id(file) not in shared and _writes_when_closed(file)]
        _call("close", sorted(layers, key=lambda file: not isinstance(file, _IOBase)))
        _call("flush", everything)
        ctypes.CDLL(None).fflush(None)


def _unfrozen_files() -> list[Any]:
    # isinstance() would ask each object for its __class__, which runs the code of lazy modules. A loop in Python with
    # the abstract class io.IOBase takes three times as long.
    kinds = (_IOBase, getattr(sys.modules.get("zipfile"), "ZipFile", ()))
    objects = gc.get_objects()
    return list(compress(objects, map(issubclass, map(type, objects), repeat(kinds))))


def _writes_when_closed(file: Any) -> bool:
    """Whether it is a layer over another file, such as a compressor. Closing a reader may wait for a daemon thread."""
    if type(file).__module__ == "_io" or isinstance(file, io.RawIOBase):
        return False
    try:
        return bool(file.writable() if isinstance(file, _IOBase) else file.mode != "r")
    except Exception:
        return False


def _call(method: str, files: Iterable[Any]) -> None:
    for file in files:
        # The interpreter ignores these errors, too.
        with contextlib.suppress(Exception):
            getattr(file, method)()
