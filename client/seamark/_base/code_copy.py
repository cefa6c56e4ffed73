"""A copy of the installed Seamark for one job, so that an upgrade changes nothing in the job's processes.

A process imports many modules only when it first uses them, and an upgrade replaces their files in the meantime. So the
processes of a job import from a copy, which comes first in ``sys.path`` and in ``PYTHONPATH``. Fork servers and
monitors make the copy, so this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import importlib.machinery
import importlib.util
import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from typing import NamedTuple

PACKAGES = ("seamark", "seamarkd")
LIBRARY = "site-packages"
"""The directory in the copy that has the packages. By this name, their code is told from the user's."""
LEFT_FREE = 16 << 20
"""Bytes that must stay free after writing a copy. The coordinator's database may share the disk and must grow."""


class _File(NamedTuple):
    content: bytes
    modified_ns: int
    """The modification time, which is preserved so that cached bytecode stays valid."""


class CodeCopy:
    """An in-memory copy of the Seamark files that this interpreter would import; empty if it is not installed.

    Args:
        more: further directories to copy, by their path in the copy.

    Raises:
        OSError: the files can't be read.
    """

    def __init__(self, more: Mapping[str, str]) -> None:
        directories = {f"{LIBRARY}/{name}": found for name in PACKAGES if (found := _directory_of(name))}
        self._files = {
            os.path.join(place, os.path.relpath(path, directory)): _read(path)
            for place, directory in {**directories, **more}.items()
            for path in _files_in(directory)
        }

    def write(self, directory: str) -> None:
        """Write the copy, unless the directory exists. It appears complete or not at all.

        Raises:
            OSError: it can't be written, or ``PYTHONPATH`` can't name the directory.
        """
        if os.path.isdir(directory):
            return
        if os.pathsep in directory:
            raise OSError(f"PYTHONPATH can't name {directory}, because it has a {os.pathsep!r}")
        free = shutil.disk_usage(os.path.dirname(directory)).free
        if free < LEFT_FREE + sum(len(file.content) for file in self._files.values()):
            raise OSError(f"the disk of {directory} has only {free >> 20} MiB left")
        unfinished = f"{directory}.{os.getpid()}"
        try:
            for parent in {os.path.dirname(name) for name in self._files}:
                os.makedirs(os.path.join(unfinished, parent), exist_ok=True)
            for name, (content, modified_ns) in self._files.items():
                path = os.path.join(unfinished, name)
                with open(path, "wb") as file:
                    file.write(content)
                os.utime(path, ns=(modified_ns, modified_ns))
            os.rename(unfinished, directory)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)
        # The files stay in memory in case the copy is removed. Bytecode is most of them, and Python can make it again.
        self._files = {name: file for name, file in self._files.items() if not name.endswith(".pyc")}

    def back_up(self, directory: str) -> None:
        """Let this process and its forks import the copy's modules also after the directory was removed."""
        sources = {
            os.path.join(directory, name): file.content for name, file in self._files.items() if name.endswith(".py")
        }
        sys.meta_path.insert(0, _CopyFinder(os.path.join(directory, LIBRARY), sources))


class _CopyFinder:
    """Finds Seamark's modules at their paths in the copy, without asking the disk."""

    def __init__(self, library: str, sources: Mapping[str, bytes]) -> None:
        self._library = library
        self._sources = sources

    def find_spec(self, name: str, path: object = None, target: object = None) -> importlib.machinery.ModuleSpec | None:
        if name.partition(".")[0] in PACKAGES:
            stem = os.path.join(self._library, *name.split("."))
            for file in (f"{stem}/__init__.py", f"{stem}.py"):
                if file in self._sources:
                    loader = _CopyLoader(name, file, self._sources[file])
                    return importlib.util.spec_from_file_location(name, file, loader=loader)
        return None


class _CopyLoader(importlib.machinery.SourceFileLoader):
    """Uses the bytecode in the copy if it is there, and otherwise the source in memory."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)


def import_from(directory: str) -> None:
    """Let this process take from the copy whatever it has not imported yet."""
    library = os.path.join(directory, LIBRARY)
    sys.path.insert(0, library)
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in PACKAGES and hasattr(module, "__path__"):
            module.__path__ = [os.path.join(library, *name.split("."))]


def search_path(directory: str, env: Mapping[str, str]) -> dict[str, str]:
    """Returns the ``PYTHONPATH`` setting that makes interpreters started with ``env`` import from the copy."""
    return {"PYTHONPATH": os.pathsep.join(filter(None, (os.path.join(directory, LIBRARY), env.get("PYTHONPATH"))))}


def _directory_of(package: str) -> str:
    """Returns the directory of ``package``, or an empty string if it is not installed."""
    spec = importlib.util.find_spec(package)
    return os.path.dirname(spec.origin) if spec is not None and spec.origin else ""


def _files_in(directory: str) -> Iterator[str]:
    """All files, with the bytecode for this interpreter."""
    for entry in list(os.scandir(directory)):
        if entry.is_dir():
            if entry.name != "__pycache__":
                yield from _files_in(entry.path)
        elif entry.is_file():
            yield entry.path
            if entry.name.endswith(".py") and (bytecode := _bytecode_of(entry.path)):
                yield bytecode


def _bytecode_of(source: str) -> str:
    """Returns the path of the bytecode for ``source``, or an empty string.

    In a checkout, the bytecode is compiled here so that each job need not compile it again.
    """
    if sys.pycache_prefix:
        return ""
    bytecode = importlib.util.cache_from_source(source)
    is_current = os.path.exists(bytecode) and os.path.getmtime(bytecode) >= os.path.getmtime(source)
    if not is_current and not sys.dont_write_bytecode and os.access(os.path.dirname(source), os.W_OK):
        with contextlib.suppress(SyntaxError):
            importlib.machinery.SourceFileLoader("seamark", source).get_code("seamark")
    return bytecode if os.access(bytecode, os.R_OK) else ""


def _read(path: str) -> _File:
    with open(path, "rb") as file:
        return _File(file.read(), os.fstat(file.fileno()).st_mtime_ns)
