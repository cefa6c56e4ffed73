"""The digests of the user's Python files that a process runs: its script, and the modules that it imports.

Ranks whose digests differ run different code. Fork servers and monitors use this module, so it needs only the standard
library.
"""

from __future__ import annotations

import codecs
import contextlib
import hashlib
import importlib.machinery
import json
import os
from collections.abc import Mapping
from typing import Any

from . import kept_sources
from .patching import patch

LOG = "SEAMARK_SOURCE_LOG"
"""The environment variable naming the file to which a job's processes on this host append new digests."""
MOST_FILES = 2_000
STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
SEAMARK = ("seamark", "seamarkd", "seamark_keeper")


class SourceFiles:
    """Records digests of the user's source files that this process runs. Forked processes inherit the object.

    Attributes:
        digests: by the file's name, which is relative to the script's directory if the file is below it.
    """

    def __init__(self) -> None:
        self.digests: dict[str, str] = {}
        self._logged: set[bytes] = set()
        self._directory = ""

    def watch_imports(self) -> None:
        """Note each module that is imported from now on."""
        self.begin("")
        loader: Any = importlib.machinery.SourceFileLoader
        path_stats = loader.path_stats

        # Python calls it for each source file just before loading it. It has returned when the module is compiled and
        # run, so no traceback shows it.
        def noting(loader: Any, path: str) -> Mapping[str, Any]:
            stats: Mapping[str, Any] = path_stats(loader, path)
            self._imported(loader.name, path)
            return stats

        patch(loader, "path_stats", noting)

    def begin(self, directory: str) -> None:
        """Start recording for a new rank whose script is in ``directory``, and read the digests logged so far."""
        self._directory = directory
        with contextlib.suppress(OSError), open(os.environ.get(LOG, ""), "rb") as file:
            self._logged = set(file)

    def add(self, name: str, content: bytes) -> None:
        """Record a file's digest and append it to the log. Errors in writing the log are ignored."""
        if len(self.digests) >= MOST_FILES:
            return
        # Python runs the same code whichever line endings an editor has saved, and with or without a BOM.
        code = content.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")
        digest = self.digests[name] = hashlib.blake2b(code, digest_size=8).hexdigest()
        line = json.dumps([name, digest]).encode() + b"\n"
        if LOG in os.environ and line not in self._logged:
            with contextlib.suppress(OSError), open(os.environ[LOG], "ab") as file:
                file.write(line)

    def _imported(self, module: str, path: str) -> None:
        if _is_installed(module, path) or "/torchinductor" in path:
            return
        name = os.path.normpath(path)
        if self._directory:
            name = name.removeprefix(self._directory + os.sep)
        with contextlib.suppress(OSError):
            content = kept_sources.read(path)
            if is_users_module(module, path):
                self.add(name, content)


SOURCE_FILES = SourceFiles()


def is_users_module(module: str, path: str) -> bool:
    """Whether a module is user code.

    False for the standard library, Seamark, installed packages, and generated files loaded under another name.
    """
    stem = path.removesuffix(".py").removesuffix("/__init__")
    return not _is_installed(module, path) and stem.endswith("/" + module.replace(".", "/"))


def _is_installed(module: str, path: str) -> bool:
    return "-packages/" in path or path.startswith(STANDARD_LIBRARY) or module.partition(".")[0] in SEAMARK


def read_log(content: bytes) -> tuple[dict[str, str], list[str]]:
    """The first digest of each file in a log, and the files that had another one later."""
    first: dict[str, str] = {}
    changed: dict[str, None] = {}
    for line in content.splitlines():
        # A full disk cuts lines off.
        with contextlib.suppress(ValueError):
            name, digest = json.loads(line)
            if first.setdefault(name, digest) != digest:
                changed[name] = None
    return first, list(changed)
