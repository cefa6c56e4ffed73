"""Asks Linux which files this process holds open for writing, whatever library has opened them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Collection

from seamark._auto.files.spelling import respelled

_SHARED_MAPPING = re.compile(rb" rw.s [^/\n]*(/[^\n]*)")
_NO_FILE = re.compile(r"^(?!/)|^/(dev|proc|sys)/|^/memfd:| \(deleted\)$")


def open_for_writing(without: Collection[tuple[int, str]] = ()) -> dict[str, int]:
    """Returns the path and the flags of each file with one of the `writable_descriptors` that is not in ``without``."""
    return {path: flags for (number, path), flags in writable_descriptors().items() if (number, path) not in without}


def writable_descriptors() -> dict[tuple[int, str], int]:
    """Returns the flags of each writable descriptor except stdout and stderr, by its number and its file."""
    found = {}
    with contextlib.suppress(OSError):
        for number in map(int, os.listdir("/proc/self/fd")):
            try:
                if number > 2 and (flags := fcntl.fcntl(number, fcntl.F_GETFL)) & os.O_ACCMODE != os.O_RDONLY:
                    found[number, os.readlink(f"/proc/self/fd/{number}")] = flags
            except OSError:  # The descriptor was closed meanwhile.
                continue
    return {(number, respelled(path)): flags for (number, path), flags in found.items() if not _NO_FILE.search(path)}


def mapped_for_writing() -> set[str]:
    """Returns the files with a writable, shared mapping, which need no descriptor. It takes a few milliseconds."""
    with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as maps:
        paths = map(os.fsdecode, _SHARED_MAPPING.findall(maps.read()))
        return {respelled(path) for path in paths if not _NO_FILE.search(path)}
    return set()
