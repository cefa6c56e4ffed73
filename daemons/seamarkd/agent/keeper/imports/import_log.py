"""The log in which a worker records its imports for its standby process, and helpers for observing imports."""

from __future__ import annotations

import hashlib
import importlib
import json
import mmap
import os
import re
import stat
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from types import FrameType, FunctionType, ModuleType
from typing import Any

from ..shared import source_files

LOG_BYTES = 4 << 20
"""Capacity of an import log in bytes. Only pages that are written use memory."""
STATUS_BYTES = 1024
BLANK, IMPORTING, WARM = range(3)
RANDOM_ID = re.compile(r"[0-9a-f-]{32,}")


@dataclass
class Step:
    """One import of an installed module, with all modules that it has loaded.

    Attributes:
        name: the module.
        modules: the `fingerprint` of each loaded module; empty for one whose import has failed.
        variables: the environment variables that the script had changed by then; None for one that it had removed.
        path, argv, cwd, script: `sys.path`, `sys.argv`, the working directory, and `__main__.__file__` at that time.
        statement: the `line_of` the user's import statement; empty if a call has led to the import.
        files: the `stamp` of the script, and of the user's modules that were loaded since the step before.
        used: the names that the script has first used since the step before (`used_names`).
    """

    name: str
    modules: dict[str, str]
    variables: dict[str, str | None]
    path: list[str]
    argv: list[str]
    cwd: str
    script: str | None
    statement: str
    files: dict[str, str]
    used: list[str]


class ImportLog:
    """A shared memory log of one process's imports, read by its fork server and its standby process.

    It needs no descriptor, which a script could close, and no file, which would hold the script's secret variables.
    """

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, LOG_BYTES)
        self._position = STATUS_BYTES

    @property
    def status(self) -> int:
        """Whether the process has imported nothing, is importing, or is done for now."""
        return self._memory[0]

    @status.setter
    def status(self, status: int) -> None:
        self._memory[0] = status

    def note_import(self, module: str, reason: str = "") -> None:
        text = f"{module}\0{reason}".encode(errors="replace")[: STATUS_BYTES - 3]
        self._memory[1:STATUS_BYTES] = text.ljust(STATUS_BYTES - 1, b"\0")
        self.status = IMPORTING

    def last_import(self) -> tuple[str, str]:
        """The module that the standby process was importing when it ended, and its reason if it gave one."""
        module, reason, *_ = self._memory[1:STATUS_BYTES].decode(errors="replace").split("\0")
        return module, reason

    def append(self, step: Step) -> None:
        """Add an import to the log. Raises IndexError if the log is full."""
        line = json.dumps(vars(step)).encode() + b"\n"
        self._memory[self._position : self._position + len(line)] = line
        self._position += len(line)

    def read(self) -> list[Step]:
        """The steps that have been added since the last call in this process."""
        lines = self._lines(self._position)
        self._position += sum(len(line) + 1 for line in lines)
        return [Step(**json.loads(line)) for line in lines]

    def all_steps(self) -> list[Step]:
        """All steps, whatever this process has read or written before."""
        return [Step(**json.loads(line)) for line in self._lines(STATUS_BYTES)]

    def _lines(self, start: int) -> list[bytes]:
        return self._memory[start : self._memory.find(b"\0", start)].split(b"\n")[:-1]


def around_loads(watch: Callable[[ModuleSpec], AbstractContextManager[object]]) -> Callable[[], None]:
    """Wrap every subsequent module load in the context `watch(spec)`. Returns a function that removes the hook."""
    bootstrap: Any = importlib._bootstrap
    load = bootstrap._load_unlocked

    def _load_unlocked(spec: ModuleSpec) -> Any:
        with watch(spec):
            return load(spec)

    bootstrap._load_unlocked = as_part_of_importlib(_load_unlocked)
    return lambda: setattr(bootstrap, "_load_unlocked", load)


def as_part_of_importlib(function: Any) -> Any:
    """Give `function` importlib's file name, so that tracebacks and the `stacklevel` of warnings skip its frames."""
    function.__code__ = function.__code__.replace(co_filename=importlib.__import__.__code__.co_filename)
    return function


def users_files(spec: ModuleSpec) -> list[str]:
    """Return a user module's paths; empty for the standard library, Seamark and packages in site-packages."""
    if spec.name.partition(".")[0] in source_files.SEAMARK:
        return []
    places = [spec.origin] if spec.has_location and spec.origin else spec.submodule_search_locations or []
    installed = ("/site-packages/", "/dist-packages/")
    return [
        path
        for path in places
        if not path.startswith(source_files.STANDARD_LIBRARY) and not any(x in path for x in installed)
    ]


def stamp(path: str) -> str:
    """Return a file's size and modification time as a string, for detecting changes."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_size} {found.st_mtime_ns}" if stat.S_ISREG(found.st_mode) else "directory"


def line_of(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def is_standard(module: str) -> bool:
    return module.partition(".")[0] in sys.stdlib_module_names


def namespace(module: object) -> dict[str, Any]:
    """Return a copy of a module's `__dict__`. Unlike `vars`, this does not load a lazy module."""
    with suppress(AttributeError):
        return dict(object.__getattribute__(module, "__dict__"))
    return {}


def fingerprint(name: str) -> str:
    """Return a digest of a module's globals, which is equal in two processes that imported it in the same way.

    It shows whether the module has picked up something that the script had patched or configured. Random ids and
    private numbers are left out, because packages keep a session, a process id or a time in them. So is the
    variable that a loop over one of the module's sets leaves behind: the order of a set differs between fork servers.
    """
    found = []
    names = namespace(sys.modules.get(name))
    sets = [value for value in names.values() if type(value) in (set, frozenset)]
    for key, value in names.items():
        kind = type(value)
        if not isinstance(key, str) or key.startswith("__") or issubclass(kind, ModuleType):
            continue
        if kind is FunctionType:
            meaning = f"{value.__globals__.get('__name__')}.{value.__code__.co_name}"
        elif issubclass(kind, type):
            meaning = " ".join(map(type.__repr__, type.__getattribute__(value, "__mro__")))
        elif kind is str and key.islower() and any(value in members for members in sets):
            meaning = kind.__name__
        elif kind in (bool, str):
            meaning = RANDOM_ID.sub("\0", str(value))
        elif kind in (int, float) and not key.startswith("_"):
            meaning = hex(value) if kind is int else repr(value)
        else:
            meaning = str(value.dtype) if kind.__name__ == "Tensor" and kind.__module__ == "torch" else kind.__name__
        found.append(f"{key}={meaning}")
    return hashlib.blake2b("\n".join(sorted(found)).encode(errors="replace"), digest_size=8).hexdigest()
