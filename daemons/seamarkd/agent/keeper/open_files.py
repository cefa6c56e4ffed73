"""Completing the files that a worker has left open. The interpreter does this by freeing them, which a worker skips.

The files are found among the objects of the garbage collector. It does not list frozen objects (`gc.freeze`), and going
through all objects of torch takes a tenth of a second. So the keeper notes its own files once, before it freezes them.

Other objects are not finalized: that of a process group or a DataLoader may wait for processes that are gone.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import io
import os
import stat
import sys
import weakref
from _io import _IOBase
from collections.abc import Callable
from itertools import compress
from typing import Any

OTHER_FILES = (
    ("zipfile", "ZipFile"),
    ("zipfile", "_Tellable"),  # only a link between an archive and a file that can't seek
    ("tarfile", "_Stream"),
    ("shelve", "Shelf"),
    ("wave", "Wave_write"),
    ("tempfile", "_TemporaryFileCloser"),
)
"""The classes of the standard library that complete a file when they are freed, and are no streams of `io`."""
PIPE_TIMEOUT = 5.0
"""Seconds for a pipe or socket while other threads run. A daemon thread may be stuck in it, and hold its lock."""

_preloaded: list[weakref.ref[Any]] = []


def note_preloaded_files() -> None:
    """Note the files that modules have opened, and flush them: otherwise each worker would write their buffers."""
    for file in _unfrozen_files():
        _flush(file)
        _preloaded.append(weakref.ref(file))


class OpenFiles:
    """The files of one worker. It is created before the script runs."""

    def __init__(self) -> None:
        # If the script freezes its files, it freezes this one too.
        self._canary = io.BytesIO()
        self._stuck: set[int] = set()

    def complete(self) -> None:
        """Write what freeing the files would write: the buffers of Python and C, and the ends of compressed files."""
        files = _unfrozen_files()
        if not any(file is self._canary for file in files):
            gc.unfreeze()
            files = _unfrozen_files()
        # Other workers still use the preloaded files, so these stay open.
        shared = {id(file): file for reference in _preloaded if (file := reference()) is not None}
        self._flush_output()
        for file in _outermost_first({id(file): file for file in files} | shared):
            self._run(_flush if id(file) in shared else _finish, file)
        self._flush_output()
        ctypes.CDLL(None).fflush(None)

    def _flush_output(self) -> None:
        for file in (sys.stdout, sys.stderr):
            self._run(_flush, file)

    def _run(self, action: Callable[[Any], None], file: Any) -> None:
        threading: Any = sys.modules.get("threading")  # the keeper itself does not import it
        pipe = _pipe_of(file) if threading and threading.active_count() > 1 else None
        if pipe is None:
            action(file)
        elif pipe not in self._stuck:
            thread = threading.Thread(target=action, args=[file], daemon=True)
            with contextlib.suppress(RuntimeError):  # the process may have no more threads
                thread.start()
                thread.join(PIPE_TIMEOUT)
            if thread.is_alive():
                self._stuck.add(pipe)


def _unfrozen_files() -> list[Any]:
    classes = [_IOBase, *(getattr(sys.modules.get(module), name, None) for module, name in OTHER_FILES)]
    wanted = set()
    while classes:
        if isinstance(kind := classes.pop(), type):
            wanted.add(id(kind))
            classes += type.__subclasses__(kind)
    # isinstance() would run the code of lazy modules, and a loop in Python takes three times as long.
    objects = gc.get_objects()
    return list(compress(objects, map(wanted.__contains__, map(id, map(type, objects)))))


def _outermost_first(files: dict[int, Any]) -> list[Any]:
    """Sort files, given by their ids, so that each comes before those that it writes into."""

    def layers(file: Any) -> int:
        found, todo = {id(file)}, [file]
        while todo:
            held = gc.get_referents(todo.pop())
            held += [value for one in held if type(one) is dict for value in list(one.values())]
            new = (set(map(id, held)) & files.keys()) - found
            found |= new
            todo += [files[key] for key in new]
        return len(found)

    return sorted(files.values(), key=layers, reverse=True)


def _pipe_of(file: Any) -> int | None:
    """The descriptor of a file that is a pipe or a socket."""
    with contextlib.suppress(Exception):
        mode = os.fstat(file.fileno()).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            return int(file.fileno())
    return None


def _flush(file: Any) -> None:
    # The interpreter ignores the errors of a file that it frees, too.
    with contextlib.suppress(Exception):
        file.flush()


def _finish(file: Any) -> None:
    """Flush a file, and close it if that may write more. Closing a reader could wait for a daemon thread."""
    _flush(file)
    with contextlib.suppress(Exception):
        if not isinstance(file, _IOBase):
            file.__del__()
        elif type(file).__module__ != "_io" and (file.writable() or not file.readable()):
            file.close()
