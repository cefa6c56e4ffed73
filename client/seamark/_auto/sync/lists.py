"""The stored format of a run's outputs.

Each host has a folder ``outputs/host-N`` in the run's directory, to which another host writes only when that one is
lost. It holds the host's lists, which are compressed JSON, and a folder ``data`` with the contents, as chunks that are
named by their checksums. A list is written after its chunks, and deleted before them.

A long list has only its last entries in itself. The others are in *pages*, which are stored as chunks too, so that
lists share those in which nothing has changed.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import stat
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import xxhash
from msgspec.structs import replace

from seamark._auto.record.names import OUTPUTS
from seamark._objects.chunks import DamagedObject
from seamark._objects.locations import any_store
from seamark._objects.mount import Mount
from seamark._objects.store import StoreError

DATA = "data"
CHUNK_BYTES, IN_FLIGHT = 4 << 20, 12
LIST, HOST = re.compile(r"list-(\d+)\.of-(\d+)\.training-(\d+)\.step-(\d+)"), re.compile(r"host-(\d+)")
DIGEST = re.compile(r"[0-9a-f]{32}")
SHORTEST_PAGE = 256
"""The number of entries. An average page has twice as many."""
WHOLE, PAGED = 1, 2
"""The formats of a list without and with pages. A release that knows no pages refuses the second."""
IN_PARCEL = 10**9
"""The serial of a list that is not stored, but in a parcel. That is used only if no checkpoint is newer."""

Moment = tuple[int, int]
"""A point in a run: the number of a training loop, and a step of it."""


class OutputEntry(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True, gc=False):
    """A file, directory or symlink among the outputs.

    Attributes:
        mtime: the modification time in nanoseconds.
        chunks: the checksums of the file's consecutive pieces of `CHUNK_BYTES`.
        target: what a symlink points to.
        is_open: whether the file was still being written when it was read.
        inode: is equal in the hard links of one file, and empty if it has no other.
        is_sparse: whether the file has holes.
        earlier: the `version` that each earlier machine of the run had last, the oldest first.
        is_own: whether there was evidence that the path is the run's. Only then is it sent again.
    """

    kind: Literal["file", "directory", "link"]
    mode: int
    mtime: int
    size: int = 0
    chunks: tuple[str, ...] = ()
    target: str = ""
    is_open: bool = False
    inode: str = ""
    is_sparse: bool = False
    earlier: tuple[str, ...] = ()
    is_own: bool = False

    @property
    def version(self) -> str:
        """A text that stands for the content: a file's size and checksum, or a symlink's target."""
        if self.kind == "link":
            return f"-> {self.target}"
        return f"{self.size} {digest_of(''.join(self.chunks).encode())}"


class OutputList(msgspec.Struct):
    """The outputs of one host. A path below the working directory begins with ``./``, and any other is absolute.

    A stored list names a folder that has moved with the project as the run's record does: by its first path.

    Attributes:
        at: when the list was written.
        roots: the directories that hold the entries.
        missing: the files whose present contents are not stored. Their entries, if any, have earlier contents.
        tails: which bytes the run has appended to its logs, from ``Appends.export``.
        job, disks: a checksum of the job that has written the list, and the ``Disk.identity`` of each root.
        left: the size and the time of each file that is newer on the host's disk than its entry.
        removed: the outputs that the script has removed, and that an earlier machine may still have.
        left_out: the files of the run that don't travel, such as possible secrets.
        pages: the names of the pages, once the list was read or written. ``entries`` includes theirs.
    """

    format: int = WHOLE
    at: float = 0.0
    roots: list[str] = []
    entries: dict[str, OutputEntry] = {}
    missing: list[str] = []
    tails: list[str] = []
    job: int = 0
    disks: dict[str, str] = {}
    left: dict[str, str] = {}
    removed: dict[str, OutputEntry] = {}
    left_out: list[str] = []
    pages: list[str] = []

    @property
    def chunks(self) -> set[str]:
        """The names of all chunks that the list needs: the contents and the pages."""
        return {chunk for entry in self.entries.values() for chunk in entry.chunks}.union(self.pages)

    def renamed(self, rename: Callable[[str], str]) -> OutputList:
        """Returns a copy in which each path is the result of ``rename``."""

        def with_new_keys[T](values: dict[str, T]) -> dict[str, T]:
            return {rename(path): value for path, value in values.items()}

        return replace(
            self,
            roots=[*map(rename, self.roots)],
            entries=with_new_keys(self.entries),
            missing=[*map(rename, self.missing)],
            disks=with_new_keys(self.disks),
            left=with_new_keys(self.left),
            removed=with_new_keys(self.removed),
            left_out=[*map(rename, self.left_out)],
        )


class ListPage(msgspec.Struct):
    """Consecutive entries of a list."""

    entries: dict[str, OutputEntry] = {}


class ListName(NamedTuple):
    """The name of a stored list. ``serial`` counts a host's lists, and ``hosts`` is the number of the job's hosts."""

    serial: int
    hosts: int
    training: int
    step: int

    @property
    def moment(self) -> Moment:
        """The checkpoint that the list belongs to."""
        return self.training, self.step

    def __str__(self) -> str:
        return f"list-{self.serial:06d}.of-{self.hosts}.training-{self.training}.step-{self.step}"


def digest_of(data: bytes | bytearray | memoryview) -> str:
    """Returns the name of a chunk."""
    return xxhash.xxh3_128_hexdigest(data)


@functools.cache
def zeros_digest() -> str:
    """Returns the name of a whole chunk of zeros, such as the holes of a sparse file have."""
    return digest_of(bytes(CHUNK_BYTES))


def encoded(value: msgspec.Struct) -> bytes:
    """Serializes a structure. Unlike msgspec, the json module accepts file names that are not valid UTF-8."""
    return json.dumps(msgspec.to_builtins(value), separators=(",", ":")).encode()


def decoded[T](data: bytes, kind: type[T]) -> T:
    """Undoes `encoded`. Empty data gives the defaults."""
    fields: Any = json.loads(data or b"{}")
    return msgspec.convert(fields, kind)


def pages_of(entries: dict[str, OutputEntry]) -> Iterator[ListPage]:
    """Divides entries into at least one page.

    The paths decide where a page ends, so a new or removed entry does not shift all later pages.
    """
    page = ListPage()
    for path, entry in entries.items():
        if len(page.entries) >= SHORTEST_PAGE and zlib.crc32(os.fsencode(path)) % SHORTEST_PAGE == 0:
            yield page
            page = ListPage()
        page.entries[path] = entry
    yield page


def page_name(data: bytes) -> str:
    """Returns the name of an encoded page. It is stored compressed, so no file with this content may have that name."""
    return xxhash.xxh3_128_hexdigest(data, seed=1)


class Shelf:
    """The stored outputs of one host of the run in ``directory``."""

    def __init__(self, directory: str, host: int, patience: float | None = None) -> None:
        self.host, self.store = host, any_store(f"{directory}/{OUTPUTS}/host-{host}", patience)

    def restrict_to(self, modes: Iterable[int]) -> None:
        """Closes the stored contents to the group, or to others, if one of the originals' ``modes`` excludes them."""
        closed = 0
        for mode in set(modes):
            closed |= 0 if mode & stat.S_IRGRP else stat.S_IRWXG
            closed |= 0 if mode & stat.S_IROTH else stat.S_IRWXO
        # A bucket has its own permissions, and its mount may refuse these.
        if closed and isinstance(self.store, Mount):
            with contextlib.suppress(OSError):
                folder = Path(self.store.location, DATA)
                folder.mkdir(parents=True, exist_ok=True)
                folder.chmod(stat.S_IMODE(folder.stat().st_mode) & ~closed)

    def names(self) -> list[ListName]:
        """Returns the names of the lists."""
        return [
            ListName(*map(int, each.groups())) for each in map(LIST.fullmatch, self.store.listing().objects) if each
        ]

    def read(self, name: ListName) -> OutputList:
        """Reads a list. Raises ``DamagedObject`` if it or one of its pages is missing or invalid."""
        try:
            found = decoded(zlib.decompress(self.store.get(str(name))), OutputList)
            if found.format not in (WHOLE, PAGED):
                raise StoreError(f"{self.store.location}/{name} has format {found.format}: upgrade Seamark to read it")
            found.entries = self._read_pages(found.pages) | found.entries
        except (FileNotFoundError, zlib.error, ValueError, msgspec.ValidationError) as error:
            raise DamagedObject(f"{self.store.location}/{name} is not a valid list of outputs ({error})") from None
        return found

    def _read_pages(self, names: list[str]) -> dict[str, OutputEntry]:
        if not all(map(DIGEST.fullmatch, names)):
            raise ValueError("a page has an invalid name")
        entries: dict[str, OutputEntry] = {}
        for batch in itertools.batched(names, IN_FLIGHT):
            waits = {name: self.store.begin_get(f"{DATA}/{name}") for name in batch}
            for name, wait in waits.items():
                data = zlib.decompress(wait())
                if page_name(data) != name:
                    raise ValueError(f"its page {name} has another checksum")
                entries |= decoded(data, ListPage).entries
        return entries

    def is_intact(self) -> bool:
        """Whether all lists can be read."""
        try:
            for name in self.names():
                self.read(name)
        except DamagedObject:
            return False
        return True

    def write(self, name: ListName, outputs: OutputList, intact: Iterable[Collection[str]] = ()) -> None:
        """Publishes a list, whose contents have been stored, and sets its ``pages``.

        Args:
            intact: the ``chunks`` of stored lists that are not damaged. Their pages are not sent again.
        """
        *pages, last = pages_of(outputs.entries)
        contents = {page_name(data): data for data in map(encoded, pages)}
        unsent = set(contents).difference(*intact)
        for batch in itertools.batched(unsent, IN_FLIGHT):
            waits = [self.store.begin_put(f"{DATA}/{page}", [zlib.compress(contents[page], 1)]) for page in batch]
            for wait in waits:
                wait()
        outputs.pages = list(contents)
        head = replace(outputs, format=PAGED if pages else WHOLE, entries=last.entries)
        self.store.put(str(name), zlib.compress(encoded(head), 1))

    def chunks(self) -> set[str]:
        """Returns the names of all stored chunks, including those that no list names."""
        return set(self.store.listing(DATA).objects)

    def keep_only_newest(self) -> None:
        """Deletes all lists but the newest, and the chunks that only they name. Its host may still be writing."""
        # Such a cache deletes at once, while the newest list may still wait in it.
        if (names := sorted(self.names())) and not self.store.has_write_back_cache:
            with contextlib.suppress(DamagedObject):
                unused = set[str]().union(*(self.read(name).chunks for name in names[:-1]))
                unused -= self.read(names[-1]).chunks
                self.store.delete([*map(str, names[:-1])])
                self.store.delete([f"{DATA}/{chunk}" for chunk in unused if DIGEST.fullmatch(chunk)])


def shelves_of(directory: str, patience: float | None = None) -> list[Shelf]:
    """Returns the shelves of all hosts that have stored outputs of the run in ``directory``."""
    found = map(HOST.fullmatch, any_store(f"{directory}/{OUTPUTS}", patience).listing().folders)
    return [Shelf(directory, host, patience) for host in sorted(int(each[1]) for each in found if each)]
