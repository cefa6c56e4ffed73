"""Decides which files of a compiler's cache travel, and reads and writes them.

An *entry* is what has to arrive whole: one file of Inductor, or the folder of one Triton kernel. Both compilers name
their entries by checksums. A file with any other name is never read or written, so the user's files, the locks, the
temporary files and the precompiled headers all stay where they are.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import stat
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from seamark._base import files

_HASH = r"[a-z2-7]{51,52}"
_CODE = rf"(?:{_HASH}|[0-9a-f]{{64}}(?=\.best_config))"
# Older versions of Triton use base 64, and the capitals tell such a checksum from a name that a user has chosen.
_KERNEL = r"(?:[A-Z2-7]{52}|(?=(?:[^/A-Z]*[A-Z]){6})[\w-]{43})"
KERNEL = re.compile(rf"(?:inductor/triton/\w+|triton)/{_KERNEL}")
"""The name of an entry that is a folder. Each name begins with that of the compiler whose cache has the entry."""
FILE = re.compile(
    rf"inductor/(?:\w\w/{_CODE}(?:\.\w+)+(?<!\.o)(?<!\.tmp)(?<!\.lock)"
    rf"|(?:fxgraph/\w\w|aotautograd)/{_HASH}/{_HASH}|cache/[0-9a-f]{{64}})"
)
"""The name of an entry that is a file."""
ON_THE_WAY = re.compile(
    rf"inductor/(?:\w\w|cache|triton(?:/\w+)?|fxgraph(?:/\w\w)?|(?:fxgraph/\w\w|aotautograd)/{_HASH}|aotautograd)"
)
"""The names of the folders that hold entries."""
OF_A_COMPILER = re.compile(
    rf"(?:fxgraph|aotautograd|precompiled_headers|triton/\w+/{_KERNEL}|{_KERNEL})(?:/.*)?"
    rf"|\w\w/(?:{_CODE}\..*|\.\d+\.\d+\.tmp)|cache/[0-9a-f]{{64}}"
)
"""What a compiler writes in its cache, whether it travels or not."""
GROUP = "__grp__"
"""The prefix of the file that Triton writes last for a kernel. It has the absolute paths of the others."""

MOST_BYTES, MOST_BYTES_OF_OLDER = 1 << 30, 64 << 20
"""How much a host stores at most, and up to which size it adds entries that are older than the job."""
RECENTLY = 24 * 3600.0
"""Linux usually notes that a file was read only once in this many seconds."""

Contents = dict[str, bytes]
"""The files of an entry, by their names in a pack."""


class CacheEntry(NamedTuple):
    """An entry on this host, with its size in bytes, and the times at which it was last written and last used."""

    name: str
    path: str
    size: int
    written: float
    used: float


def is_of_compiler(path: str, caches: Iterable[str]) -> bool:
    """Whether a compiler has written the real path ``path`` in one of ``caches``, so that it is no output."""
    return any(path.startswith(f"{root}/") and OF_A_COMPILER.fullmatch(path[len(root) + 1 :]) for root in caches)


def entry_of(name: str) -> str | None:
    """Returns the entry to which a file of a pack belongs, or None if no cache has such a file."""
    folder, _, last = name.rpartition("/")
    if KERNEL.fullmatch(folder) and last and not last.startswith("."):
        return folder
    return name if FILE.fullmatch(name) else None


def entries_in(path: str, name: str) -> Iterator[CacheEntry]:
    """Yields the entries below ``path``. For the root of a cache, ``name`` is its compiler. No symlink is followed."""
    for each in _listing(path):
        inner = f"{name}/{each.name}"
        # Another process may clear the cache at any time.
        with contextlib.suppress(OSError):
            if each.is_dir(follow_symlinks=False) and ON_THE_WAY.fullmatch(inner):
                yield from entries_in(each.path, inner)
                continue
            if each.is_dir(follow_symlinks=False) and KERNEL.fullmatch(inner):
                parts = [part.stat() for part in _kernel_files(each.path)]
            else:
                parts = [each.stat()] if FILE.fullmatch(inner) and each.is_file(follow_symlinks=False) else []
            if parts:
                written = max(part.st_mtime for part in parts)
                used = max(written, *(part.st_atime for part in parts))
                yield CacheEntry(inner, each.path, sum(part.st_size for part in parts), written, used)


def chosen(found: Iterable[CacheEntry], stored: Mapping[str, int], since: float, until: float) -> list[CacheEntry]:
    """Chooses the entries to send, given the sizes of the ``stored`` ones and the period in which the job has compiled.

    A cache does not say who has used an entry. So those of the period go first, and then a few older ones, which the
    job may have found there.
    """
    waiting = {each.name: each for each in found if each.name not in stored and each.written <= until}
    own = sorted((each for each in waiting.values() if each.written >= since), key=lambda each: each.written)
    older = [each for each in waiting.values() if each.written < since and each.used >= since - RECENTLY]
    older.sort(key=lambda each: -each.used)
    total, taken = sum(stored.values()), []
    for entries, limit in ((own, MOST_BYTES), (older, MOST_BYTES_OF_OLDER)):
        for each in entries:
            if total + each.size <= limit:
                total += each.size
                taken.append(each)
    return taken


def is_whole_library(data: bytes) -> bool:
    """Whether a linker has finished this 64-bit ELF file, whose table of sections is at its end."""
    if len(data) < 64 or not data.startswith(b"\x7fELF\x02"):
        return False
    start, size, count = struct.unpack_from("=Q10xHH", data, 40)
    return bool(count and start + size * count <= len(data) and any(data[start : start + size * count]))


def read_entry(entry: CacheEntry, are_open: Collection[str]) -> Contents:
    """Reads an entry. The result is empty if it is incomplete, or would not work in another directory.

    Args:
        are_open: the files that some process is writing.
    """
    is_kernel = bool(KERNEL.fullmatch(entry.name))
    paths = {f"{entry.name}/{each.name}": each.path for each in _kernel_files(entry.path)} if is_kernel else {}
    root = os.fsencode(entry.path.removesuffix(entry.name[entry.name.index("/") :]))
    contents = Contents()
    for name, path in (paths if is_kernel else {entry.name: entry.path}).items():
        try:
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                before, data, after = os.fstat(file.fileno()), file.read(), os.fstat(file.fileno())
        except OSError:
            return {}
        if path in are_open or before.st_mtime_ns != after.st_mtime_ns or not stat.S_ISREG(before.st_mode):
            return {}
        # The linker writes in place, and Inductor fails on half a library instead of building it again.
        if name.endswith(".so") and not is_whole_library(data):
            return {}
        # With cpp_wrapper, generated code opens its kernels by their absolute paths.
        if not is_kernel and any(quote + root + b"/" in data for quote in (b'"', b"'")):
            return {}
        contents[name] = data
    lasts = [name.rpartition("/")[2] for name in paths]
    is_whole = any(last.startswith(GROUP) for last in lasts) or all(
        last.endswith((".so", ".autotune.json")) for last in lasts
    )
    return contents if is_whole else {}


def write_entry(root: str, name: str, contents: Contents) -> bool:
    """Adds an entry to the cache in ``root`` atomically. Returns False if its name is taken, and replaces nothing."""
    if os.path.lexists(path := Path(root, name.partition("/")[2])):
        return False
    path.parent.mkdir(parents=True, exist_ok=True)
    if name in contents:
        with contextlib.suppress(FileExistsError):
            files.write(path, contents[name], sync="nothing", replace=False)
            return True
        return False
    (unfinished := path.with_name(files.UNFINISHED + secrets.token_hex(8))).mkdir()
    try:
        for inner, data in contents.items():
            last = inner.rpartition("/")[2]
            files.create(unfinished / last, _moved_group(data, path) if last.startswith(GROUP) else data, sync=False)
        # This fails if another process has filled the folder meanwhile.
        with contextlib.suppress(OSError):
            unfinished.rename(path)
            return True
        return False
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _moved_group(data: bytes, folder: Path) -> bytes:
    with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
        group = json.loads(data)
        paths = {key: str(folder / os.path.basename(path)) for key, path in group["child_paths"].items()}
        return json.dumps(group | {"child_paths": paths}).encode()
    # Triton compiles a kernel again if its group has no paths.
    return b"{}"


def _kernel_files(folder: str) -> list[os.DirEntry[str]]:
    return [each for each in _listing(folder) if each.is_file(follow_symlinks=False) and not each.name.startswith(".")]


def _listing(path: str) -> list[os.DirEntry[str]]:
    with contextlib.suppress(OSError), os.scandir(path) as found:
        return list(found)
    return []
