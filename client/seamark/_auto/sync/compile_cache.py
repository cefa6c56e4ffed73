"""``--keep-compile-cache``: stores what Inductor and Triton have compiled, and restores it before they compile.

The stored format is a folder ``outputs/compiled/KEY/host-N`` in the run's directory, where ``KEY`` is a checksum of the
versions and the hardware. It holds *packs*, which are ZIP files of whole entries, each named by its own checksum. A
checkpoint only adds packs, and any subset of them is a valid cache, so there is no list.
"""

from __future__ import annotations

import contextlib
import io
import re
import time
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from seamark._auto.files.series import CLOCK_TICK
from seamark._auto.record.names import OUTPUTS
from seamark._auto.sync import cache_entries, disks
from seamark._auto.sync.cache_entries import Contents
from seamark._auto.sync.lists import HOST, decoded, digest_of, encoded
from seamark._base.job_settings import KEEP_COMPILE_CACHE
from seamark._base.shortening import size_in_words
from seamark._base.urls import is_url
from seamark._objects.locations import any_store
from seamark._objects.store import ObjectStore
from seamark._worker.connection.notices import log_only, tell_user
from seamark._worker.host.host_memory import HostMemory

COMPILED = f"{OUTPUTS}/compiled"
PACK = re.compile(r"[0-9a-f]{32}\.zip")
PACK_BYTES = 32 << 20
FORMAT = "format 1"
"""It is part of the key, so that packs of another format are never read."""
PATIENCE = 10.0
"""The seconds for which a request to a bucket is retried. Compiling again is better than a long wait."""
AFTERMATH = 600.0
"""For how many seconds after a compilation new entries count as the job's. A kernel is tuned when it first runs."""
SLOW = 30.0
"""The seconds of compiling from which the option is suggested."""


def setting(environ: Mapping[str, str]) -> bool | None:
    """Returns whether the user wants the caches to travel, or None if the user has not said."""
    with contextlib.suppress(ValueError):
        return KEEP_COMPILE_CACHE.read(environ)
    return False


def outlives(directory: str, cache: str) -> bool:
    """Whether the run in ``directory`` may move to a machine that does not have the directory ``cache``."""
    disk = disks.disk_of(cache)
    return not disk.is_shared and (is_url(directory) or disk.mount != disks.disk_of(directory).mount)


def key_of(platform: Iterable[str]) -> str:
    """Returns the name of the folder for a description of versions and hardware."""
    return digest_of(ascii([FORMAT, *platform]).encode())[:16]


def remove(directory: str) -> None:
    """Deletes the stored caches of the run in ``directory``."""
    any_store(f"{directory}/{COMPILED}").delete_folder()


class CacheUse(msgspec.Struct):
    """What the ranks of a host have noted about their compilers.

    Attributes:
        key, host: the folder to which the host sends.
        caches: the compiler and the real path of each cache. Ranks may have their own.
        since, until: when a compiler was first and last seen at work.
    """

    key: str = ""
    host: int = 0
    caches: list[tuple[str, str]] = []
    since: float = 0.0
    until: float = 0.0


class StoredCache(msgspec.Struct):
    """What a host knows of its folder.

    Attributes:
        location: the folder.
        sizes: the size of each stored entry.
        restored: the compiler and the real path of each cache that needs no restore any more.
        sent_at: when the last complete look at the caches began.
    """

    location: str = ""
    sizes: dict[str, int] = {}
    restored: list[tuple[str, str]] = []
    sent_at: float = 0.0


class CompileCache:
    """The caches of one host for the set of ranks ``number``. The ranks and the courier share it through ``memory``."""

    def __init__(self, memory: HostMemory, number: int) -> None:
        # A rank that compiles must not wait for an upload, so each area has its own lock.
        self._use, self._stored = (memory.area(f"compile cache {name} {number}") for name in ("use", "stored"))
        self._ready: set[tuple[str, str]] = set()

    # --- in the ranks --------------------------------------------------------------------------------------

    def before_use(self, directory: str, host: int, caches: Iterable[tuple[str, str]], key: Callable[[], str]) -> None:
        """Notes that a compiler is at work, and restores the ``caches`` that this host uses for the first time.

        Raises an OSError if a store or a disk fails, and does not try those caches again in this process.
        """
        new = [each for each in caches if each not in self._ready]
        self._ready.update(new)
        with self._use.held():
            use, now = decoded(self._use.read_header(), CacheUse), time.time()
            use.key, use.host, use.since, use.until = use.key or key(), host, use.since or now - CLOCK_TICK, now
            use.caches += [each for each in new if each not in use.caches]
            self._use.write_header(encoded(use))
        if not new:
            return
        # The other ranks of the host wait here, so that none compiles what is about to arrive.
        with self._stored.held():
            stored = self._read_stored(directory, use)
            if roots := {compiler: path for compiler, path in new if (compiler, path) not in stored.restored}:
                stored.restored += roots.items()
                try:
                    _restore(f"{directory}/{COMPILED}", use, stored, roots)
                finally:
                    self._stored.write_header(encoded(stored))

    # --- in the courier ------------------------------------------------------------------------------------

    def send(self, directory: str, open_files: Callable[[], set[str]], check_owner: Callable[[], None]) -> None:
        """Stores the entries that are new. Raises an OSError if that fails.

        Args:
            open_files: returns the files that some process is writing.
            check_owner: raises an OSError if a newer job has taken the run over.
        """
        with self._stored.held():
            use, now = decoded(self._use.read_header(), CacheUse), time.time()
            stored = self._read_stored(directory, use)
            if not use.caches or stored.sent_at > use.until + AFTERMATH:
                return
            found = (each for compiler, path in use.caches for each in cache_entries.entries_in(path, compiler))
            if entries := cache_entries.chosen(found, stored.sizes, use.since, use.until + AFTERMATH):
                check_owner()
                store, are_open = any_store(stored.location, PATIENCE), open_files()
                for pack in _in_packs((each.name, cache_entries.read_entry(each, are_open)) for each in entries):
                    data = packed(pack)
                    store.put(f"{digest_of(data)}.zip", data)
                    stored.sizes |= _sizes(pack)
                    self._stored.write_header(encoded(stored))
            stored.sent_at = now
            self._stored.write_header(encoded(stored))

    def _read_stored(self, directory: str, use: CacheUse) -> StoredCache:
        # A script may compile before its run has a directory, and a host's index changes with the job's size.
        location = f"{directory}/{COMPILED}/{use.key}/host-{use.host}"
        stored = decoded(self._stored.read_header(), StoredCache)
        return stored if stored.location == location else StoredCache(location, restored=stored.restored)


def packed(entries: Mapping[str, Contents]) -> bytes:
    """Returns the pack of some entries."""
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as pack:
        for contents in entries.values():
            for name, data in contents.items():
                pack.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED, 1)
    return buffer.getvalue()


def unpacked(data: bytes) -> dict[str, Contents]:
    """Undoes `packed`, and leaves out each file whose name is not that of an entry."""
    entries = defaultdict[str, Contents](dict)
    with zipfile.ZipFile(io.BytesIO(data)) as pack:
        for name in pack.namelist():
            if entry := cache_entries.entry_of(name):
                entries[entry][name] = pack.read(name)
    return entries


def _sizes(entries: Mapping[str, Contents]) -> dict[str, int]:
    return {name: sum(map(len, contents.values())) for name, contents in entries.items()}


def _in_packs(entries: Iterable[tuple[str, Contents]]) -> Iterator[dict[str, Contents]]:
    pack, size = dict[str, Contents](), 0
    for name, contents in entries:
        if contents:
            pack[name] = contents
            size += sum(map(len, contents.values()))
        if size >= PACK_BYTES:
            yield pack
            pack, size = {}, 0
    if pack:
        yield pack


def _restore(folder: str, use: CacheUse, stored: StoredCache, roots: Mapping[str, str]) -> None:
    """Unpacks this host's packs into ``roots``. A host that has none takes those of another."""
    if use.key not in (keys := any_store(folder, PATIENCE).listing().folders):
        if keys:
            tell_user("the stored compile cache is for other versions or other hardware, so the script compiles again")
        return
    found = map(HOST.fullmatch, any_store(f"{folder}/{use.key}", PATIENCE).listing().folders)
    if not (hosts := sorted(int(each[1]) for each in found if each)):
        return
    host = use.host if use.host in hosts else hosts[use.host % len(hosts)]
    store, count, size = any_store(f"{folder}/{use.key}/host-{host}", PATIENCE), 0, 0
    for entries in _packs_in(store, is_own=host == use.host):
        sizes = _sizes(entries)
        if host == use.host:
            stored.sizes |= sizes
        for name, contents in entries.items():
            if (root := roots.get(name.partition("/")[0])) and cache_entries.write_entry(root, name, contents):
                count, size = count + 1, size + sizes[name]
    if count:
        places = " and ".join(dict.fromkeys(roots.values()))
        log_only(f"restored {count:,} of the compile cache's entries in {places}, {size_in_words(size)}")


def _packs_in(store: ObjectStore, *, is_own: bool) -> Iterator[dict[str, Contents]]:
    for name in filter(PACK.fullmatch, sorted(store.listing().objects)):
        entries = None
        with contextlib.suppress(FileNotFoundError, zipfile.BadZipFile):
            if name == f"{digest_of(data := store.get(name))}.zip":
                entries = unpacked(data)
        if entries is not None:
            yield entries
        # Another host may still be writing its pack.
        elif is_own:
            tell_user("a part of the stored compile cache is damaged, so the script compiles that part again")
            with contextlib.suppress(OSError):
                store.delete([name])
