"""Keeps copies of the user's source and configuration files, so that a restart does not run an edit.

A job's directory on each host has two trees that mirror absolute paths. ``read`` has each file as a process first read
it, and ``found`` the Python files around the script at the job's start, for the modules that are imported late.

When a worker begins, it lists the files that differ from their copies. It and its children read the copies in their
place, under the original paths. A file that changes after that is read as it is, as without Seamark, because the job
itself may have written it.

Fork servers and monitors use this module, so it needs only the standard library. A worker has two instances of it, so
its state is in the environment.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import importlib.machinery
import importlib.util
import io
import json
import linecache
import os
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from .patching import patch

DIRECTORY = "SEAMARK_KEPT_SOURCES"
"""The environment variable with the directory of the copies."""
EDITED = "SEAMARK_EDITED_SOURCES"
"""The environment variable that names a worker's list of edited files, if it has any."""
READ, FOUND = "read", "found"
LARGEST_FILE, MOST_FILES = 1 << 20, 2_000
SEARCH_SECONDS, MOST_FOUND, MOST_ENTRIES = 0.2, 500, 500
"""The limits of the search for Python files: its time, its results, and the entries that it reads of a folder."""

_kept: set[str] = set()


def keep(path: str, content: bytes) -> None:
    """Copies the ``content`` that was read from ``path``, unless the job has a copy. Errors are ignored."""
    path = os.path.abspath(path)
    if DIRECTORY in os.environ and path not in _kept and len(_kept) < MOST_FILES and len(content) <= LARGEST_FILE:
        _kept.add(path)
        if not os.path.exists(copy := _copy_in(READ, path)):
            with contextlib.suppress(OSError):
                _write(copy, content, like=path)


def read(path: str) -> bytes:
    """Returns the source that this job runs for ``path``, and keeps it. Raises an OSError."""
    with io.open_code(os.path.abspath(path)) as file:
        content = file.read()
    keep(path, content)
    return content


def copy_for(path: str) -> str:
    """Returns the copy to read in the place of an edited file, or an empty string."""
    if edited := _edited(os.environ.get(EDITED, "")):
        copy, stamp = edited.get(path := os.path.abspath(path), ("", []))
        if copy and _stamp(path) == stamp:
            return copy
    return ""


def copies_of_edited() -> dict[str, bytes]:
    """Returns the first content of each file that the job has read, and that was edited before this worker began."""
    edited = _edited(os.environ.get(EDITED, ""))
    contents = {path: content_of(copy) for path, (copy, _) in edited.items() if copy == _copy_in(READ, path)}
    return {path: content for path, content in contents.items() if content is not None}


def adopt(path: str, content: bytes) -> bool:
    """Takes another host's copy of a file for later workers. Returns whether this worker reads something else."""
    if DIRECTORY not in os.environ or content_of(copy_for(path) or path) == content:
        return False
    try:
        _write(_copy_in(READ, path), content)
    except OSError:
        return False
    return True


def job_began_at() -> float:
    """Returns when the job's first worker began on this host. Raises an OSError or a KeyError if that is not known."""
    return os.path.getmtime(os.path.join(os.environ[DIRECTORY], FOUND))


def has_match(pattern: bytes) -> bool:
    """Whether a file that the job has read matches a regular expression."""
    return any(re.search(pattern, content_of(copy) or b"") for _, copy in _copies_in(READ))


def begin(folder: str) -> None:
    """Prepares a new worker, whose script is in ``folder``. Call it before the script is read."""
    os.environ.pop(EDITED, None)
    if DIRECTORY not in os.environ:
        return
    with contextlib.suppress(OSError):
        _copy_folder(folder)
    edited = {}
    for path, copy in (dict(_copies_in(FOUND)) | dict(_copies_in(READ))).items():
        stamp = _stamp(path)
        if stamp[:2] != _stamp(copy)[:2] and content_of(path) != content_of(copy):
            edited[path] = (copy, stamp)
    if edited:
        name = os.path.join(os.environ[DIRECTORY], f"edited-{os.getpid()}-{time.time_ns()}.json")
        with contextlib.suppress(OSError):
            _write(name, json.dumps(edited).encode())
            os.environ[EDITED] = name
            _reach_children()
            serve()


def serve(*, is_quiet: bool = False) -> None:
    """Makes imports, ``runpy`` and tracebacks use the copies of the edited files."""
    loader: Any = importlib.machinery.SourceFileLoader
    open_code = io.open_code
    path_stats = loader.path_stats

    def open_copy(path: str) -> Any:
        if not (copy := copy_for(path)):
            return open_code(path)
        if not is_quiet:
            name_once(path)
        # Python does not read the file again for an entry without a time.
        text = importlib.util.decode_source(content_of(copy) or b"")
        linecache.cache[path] = (len(text), None, io.StringIO(text).readlines(), path)
        return open_code(copy)

    def stats_unless_edited(loader: Any, path: str) -> Any:
        if copy_for(path):
            # Python then neither reads nor writes the cached bytecode, which belongs to the edited file.
            raise OSError(f"{path} was edited")
        return path_stats(loader, path)

    patch(io, "open_code", open_copy)
    patch(loader, "path_stats", stats_unless_edited)
    sys.meta_path.append(_RemovedModules())


@functools.cache
def name_once(path: str) -> None:
    """Says that the job goes on with the first version of ``path``. Only rank 0 speaks."""
    if os.environ.get("RANK", "0") == "0":
        text = f"seamark: {os.path.basename(path)} was edited while the job ran. The restart reads it as it was before"
        with contextlib.suppress(OSError, ValueError):
            print(text, file=sys.stderr, flush=True)


class _RemovedModules:
    """Finds the modules whose files were removed or renamed while the job ran."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        for folder in sys.path if path is None else path:
            stem = os.path.abspath(os.path.join(folder, name.rpartition(".")[2]))
            for file in filter(copy_for, (f"{stem}/__init__.py", f"{stem}.py")):
                return importlib.util.spec_from_file_location(name, file)
        return None


def _reach_children() -> None:
    """Has the interpreters that this process starts, such as a loader's workers, call `serve`."""
    package = importlib.util.find_spec("seamark")
    if package and package.origin:
        startup = os.path.join(os.path.dirname(package.origin), "_startup")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (startup, os.environ.get("PYTHONPATH"))))


def _copy_folder(folder: str) -> None:
    """Copies the Python files in and below ``folder``, the nearest first. Raises an OSError if a worker has done so."""
    os.makedirs(os.path.join(os.environ[DIRECTORY], FOUND), 0o700)
    end = time.monotonic() + SEARCH_SECONDS
    folders = [folder]
    count = 0
    for each in folders:
        with contextlib.suppress(OSError), os.scandir(each) as entries:
            for _, entry in zip(range(MOST_ENTRIES), entries, strict=False):
                if time.monotonic() > end or count == MOST_FOUND:
                    return
                if entry.name.endswith(".py") and entry.is_file() and entry.stat().st_size <= LARGEST_FILE:
                    count += 1
                    _write(_copy_in(FOUND, entry.path), content_of(entry.path) or b"", like=entry.path)
                elif entry.name.isidentifier() and not entry.name.startswith("__") and _is_own_folder(entry):
                    folders.append(entry.path)


def _is_own_folder(entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False) and not os.path.exists(os.path.join(entry.path, "pyvenv.cfg"))


def _copy_in(tree: str, path: str) -> str:
    return os.path.join(os.environ[DIRECTORY], tree) + path


def _copies_in(tree: str) -> Iterator[tuple[str, str]]:
    """Yields the path and the copy of each file in a tree."""
    root = _copy_in(tree, "")
    for folder, _, names in os.walk(root):
        for name in names:
            copy = os.path.join(folder, name)
            yield copy.removeprefix(root), copy


@functools.cache
def _edited(name: str) -> Mapping[str, tuple[str, list[int]]]:
    """Reads a worker's list: for each edited file its copy, and its stamp when the worker began."""
    edited: Mapping[str, tuple[str, list[int]]] = json.loads(content_of(name) or b"{}")
    return edited


def _stamp(path: str) -> list[int]:
    """Returns a file's size, time and inode, or an empty list if it is missing."""
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return [status.st_size, status.st_mtime_ns, status.st_ino]
    return []


def content_of(path: str) -> bytes | None:
    """Reads a file in a way that the hooks of ``open`` don't see. Returns None if that fails."""
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        return file.readall()
    return None


def _write(path: str, content: bytes, *, like: str = "") -> None:
    """Writes a file that appears complete or not at all. The time of ``like`` spares a restart reading both."""
    os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
    unfinished = os.path.join(os.environ[DIRECTORY], f"unfinished-{os.getpid()}-{_thread.get_ident()}")
    with io.BufferedWriter(io.FileIO(unfinished, "w")) as file:
        file.write(content)
    if stamp := _stamp(like):
        os.utime(unfinished, ns=(stamp[1], stamp[1]))
    os.replace(unfinished, path)
