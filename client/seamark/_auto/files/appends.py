"""Records the ranges that the run appends to its logs.

The processes of a host share a table in the job's memory, which has a slot for each `AppendedRange`. From the first
training on, that table is also a file ``appends-ID`` beside the run's record. If that is in object storage, the file
is on the host's disk instead, where it lasts as long as the logs. A reader joins all such files.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import math
import os
import shutil
import struct
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from seamark._auto.files.ranges import HEAD_BYTES, AppendedRange, ByteSpan
from seamark._auto.files.slot_index import ReadBytes, SlotIndex
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import DIRECTORY, checksum
from seamark._migrations.tails import Tail, stored_tails, tail_in
from seamark._worker.host.host_memory import HostMemory

PREFIX, LOCK = "appends-", "appends.lock"
ON_HOST = f"{DIRECTORY}.appends-"
"""Begins the name of the folder for the tables of a run in object storage."""
SLOT = struct.Struct(f"<IIdddIIIqqqIqI{HEAD_BYTES}s")
COUNT = struct.Struct("<Q")
"""The number of slots that were ever taken, which comes before them in memory."""
SLOTS = 1 << 18
"""The size of a table. Ranks that take turns need a slot for each write, and then reuse the oldest ones."""
MOST_EXPORTED = 4_096
LENT, AWAITED = " is lent", " is awaited"


class Appends:
    """The ranges of the run ``record``. A range that is missing only keeps its bytes from being cut.

    Attributes:
        attempt, boot: as in the ranges that this process writes.
    """

    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self.attempt = checksum((record.job, record.restarts))
        self.boot = _boot()
        self._growing: dict[str, tuple[int, AppendedRange]] = {}
        """The slot and the content of the last range that this process has written to each file."""
        self._known: dict[int, list[bytes]] | None = None
        self._memory_index = SlotIndex(SLOT.size, SLOTS)
        self._file_indexes: dict[Path, SlotIndex] = {}
        self._tails: dict[str, list[Tail]] = {}
        self._ranks: set[int] = set()
        self._clock = 0.0
        self._disk: int | None = None
        self._has_tried_disk = False
        self._host_folder: Path | None = None
        self._lock = threading.RLock()
        self._is_locked = False
        self._pid = os.getpid()

    def key_of(self, path: str) -> int:
        """Returns the ``file`` of a path's ranges."""
        return checksum(self._record.portable(path))

    # --- writing -------------------------------------------------------------------------------------------

    def before_write(self, path: str, offset: int, data: bytes, *, at: float | None = None) -> None:
        """Records that this process is about to write ``data`` at ``offset``, or has done so ``at`` some time."""
        if self._pid != os.getpid():
            self._follow_fork()
        now = self._now()
        slot, appended = self._growing.get(path) or (0, None)
        if appended is None or not appended.goes_on_at(offset):
            slot = self._new_slot()
            rank = self._record.rank
            self._ranks.add(rank)
            appended = AppendedRange(
                self.key_of(path), os.getpid(), at or now, rank=rank, attempt=self.attempt, boot=self.boot, start=offset
            )
        appended = appended.extended(data, at or now)
        self._growing[path] = slot, appended
        self._store(slot, _packed(appended, now))

    def _follow_fork(self) -> None:
        self._pid = os.getpid()
        self._growing = {}
        self._lock = threading.RLock()
        self._record.renew_lock()

    def correct_write(self, path: str, offset: int, data: bytes) -> None:
        """Replaces the last write: another writer has come in between, or only ``data`` has found room."""
        if growing := self._growing.pop(path, None):
            slot, appended = growing
            self._store(slot, _packed(appended._replace(size=appended.sure_size, crc=appended.sure_crc), self._now()))
        self.before_write(path, offset, data)

    def store_value(self, name: str, value: bytes) -> None:
        """Stores a few bytes as the ``head`` of a range. They replace this process's last ones, until `end_range`."""
        now = self._now()
        slot, stored = self._growing.get(name) or (self._new_slot(), AppendedRange(self.key_of(name), os.getpid(), now))
        self._growing[name] = slot, stored
        self._store(slot, _packed(stored.extended(value, now), now))

    def note_lent(self, path: str) -> None:
        """Records that a subprocess writes to a file, whose last lines may so have no range after a kill."""
        self.store_value(path + LENT, b"1")

    def note_awaited(self, path: str, *, is_awaited: bool) -> None:
        """Records whether this process waits for a program, whose lines in a file get their range only afterwards."""
        if is_awaited or path + AWAITED in self._growing:
            self.store_value(path + AWAITED, b"%d" % is_awaited)

    def end_of(self, path: str) -> int | None:
        """Returns the offset behind this process's last write to a file, or None after `end_range`."""
        _, appended = self._growing.get(path) or (0, None)
        return appended.start + appended.size if appended else None

    def end_range(self, path: str) -> None:
        """Lets the next write to a file begin a new range."""
        self._growing.pop(path, None)

    def update(self, ranges: Iterable[AppendedRange]) -> None:
        """Stores new versions of ranges."""
        # The clock of the host that has written a range may be ahead.
        self._add([_packed(each, max(self._now(), math.nextafter(each.noted_at, math.inf))) for each in ranges])

    def follow_rank(self) -> None:
        """Gives this process's ranges its present rank. A spawned process writes before it knows that."""
        rank = self._record.rank
        if self._ranks <= {rank}:
            return
        self._ranks = {rank}
        self._growing.clear()
        in_memory = _newest(_unpacked(self._in_memory()))
        own = (each for each in in_memory if (each.pid, each.attempt) == (os.getpid(), self.attempt))
        self.update(each._replace(rank=rank) for each in own)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps the other ranks that use this lock from changing a log in this block."""
        with self._lock, contextlib.ExitStack() as stack:
            # A signal handler may write a line in the block.
            if not self._is_locked:
                self._is_locked = True
                self._known = None
                stack.callback(setattr, self, "_is_locked", False)
                places = [f"{place}/{LOCK}" for place in self._record.local_places]
                # Some network file systems have no locks. The job's memory has them, for this host.
                for path in (*places, f"/proc/self/fd/{self._memory[0]}"):
                    with contextlib.suppress(OSError):
                        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
                        stack.callback(os.close, descriptor)
                        fcntl.flock(descriptor, fcntl.LOCK_EX)
                        stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
                        break
            yield

    # --- reading -------------------------------------------------------------------------------------------

    def of(self, path: str) -> list[AppendedRange]:
        """Returns the ranges of all ranks in a file, the oldest first. They are as new as the last `locked`."""
        if self._pid != os.getpid():
            self._follow_fork()
        key = self.key_of(path)
        # Another thread must not see an index that is half updated.
        with self._lock:
            if (known := self._known) is None:
                self._catch_up()
                known = self._known = {}
            if key not in known:
                known[key] = self._read(key)
        return _newest(_unpacked(b"".join(known[key])))

    def was_lent(self, path: str) -> bool:
        """Whether any attempt has called `note_lent`, or has ended while it waited for a program."""
        return bool(self.of(path + LENT)) or any(each.head == b"1" for each in self.of(path + AWAITED))

    def unclaimed(self, path: str, span: ByteSpan) -> list[ByteSpan]:
        """Returns the parts of a span of a file that are in none of the latest ranges of this attempt on this host."""
        key, found, start = self.key_of(path), [], span.start
        slots = SLOT.iter_unpack(self._in_memory(last=MOST_EXPORTED))
        ranges = _newest(AppendedRange(*fields) for fields in slots if fields[0] == key)
        for at, size in sorted((each.offset, each.size) for each in ranges if each.attempt == self.attempt):
            found.append(ByteSpan(start, min(at, span.end)))
            start = max(start, at + size)
        return [each for each in (*found, ByteSpan(start, span.end)) if each.start < each.end]

    def _catch_up(self) -> None:
        """Finds the slots that were written since the last call, in all tables."""
        self._memory_index.catch_up(self._read_memory, min(self._count(), SLOTS))
        indexes = {}
        for path in self._table_files():
            with contextlib.suppress(OSError), _reader(path) as (read, count):
                index = self._file_indexes.get(path) or SlotIndex(SLOT.size, SLOTS)
                index.catch_up(read, count)
                indexes[path] = index
        self._file_indexes = indexes

    def _read(self, key: int) -> list[bytes]:
        """Returns the slots of a ``file`` in all tables."""
        slots = self._memory_index.slots_of(self._read_memory, key)
        for place in self._record.local_places:
            if place not in self._tails:
                self._tails[place] = stored_tails(place)
            slots += (_packed(_of_tail(tail), tail.at) for tail in self._tails[place] if tail.file == key)
        for path, index in self._file_indexes.items():
            if key in index:
                with contextlib.suppress(OSError), _reader(path) as (read, _):
                    slots += index.slots_of(read, key)
        return slots

    def _read_memory(self, size: int, offset: int) -> bytes:
        descriptor, start = self._memory
        return os.pread(descriptor, size, start + COUNT.size + offset)

    def _table_files(self) -> list[Path]:
        if folder := self._folder_on_host():
            # A run that was deleted from its bucket has left its tables here.
            return [path for path in folder.glob(f"{PREFIX}*") if self._record.has_read(path.name.removeprefix(PREFIX))]
        return [path for place in self._record.local_places for path in Path(place).glob(f"{PREFIX}*")]

    def export(self) -> list[str]:
        """Returns this host's newest ranges for `adopt`. With a bucket, they would otherwise end with its disk."""
        ranges = _newest(_unpacked(self._in_memory(last=MOST_EXPORTED)))
        return [_packed(each._replace(boot=0), each.noted_at).hex() for each in ranges]

    def adopt(self, exported: list[str]) -> None:
        """Takes over the ranges of an earlier job on this host."""
        known = set(_unpacked(self._in_memory()))
        ranges = filter(None, map(_imported, exported))
        with contextlib.suppress(OSError):
            self._add([_packed(each, each.noted_at) for each in ranges if each not in known])

    # --- the tables ----------------------------------------------------------------------------------------

    def begin_training(self) -> None:
        """Lets the table have a file on the host's disk. Other processes get none there, as they never `finish`."""
        self._host_folder = self._folder_on_host()
        self._has_tried_disk = self._disk is not None
        self._attach_disk()

    def finish(self) -> None:
        """Removes the tables from the host's disk, because the run has finished."""
        self._has_tried_disk = True
        if folder := self._folder_on_host():
            shutil.rmtree(folder, ignore_errors=True)

    def _folder_on_host(self) -> Path | None:
        """Returns the folder for the tables if the run is in object storage."""
        if not self._record.places or self._record.local_places:
            return None
        return self._record.host_folder(f"{ON_HOST}{checksum(self._record.places[0]):08x}")

    def _attach_disk(self) -> None:
        """Begins the table's file, once the run has a directory and a range."""
        if self._has_tried_disk or not self._record.places or not self._count():
            return
        self._has_tried_disk = True
        # A fork must not connect to a bucket.
        if not self._host_folder and not os.path.isdir(self._record.places[0]):
            return
        for place in [self._host_folder] if self._host_folder else self._record.local_places:
            with contextlib.suppress(OSError):
                Path(place).mkdir(exist_ok=True)
                self._disk = os.open(f"{place}/{PREFIX}{self._record.host}", os.O_RDWR | os.O_CREAT, 0o666)
                # Another rank may change its own slots meanwhile.
                for slot, each in enumerate(_unpacked(self._in_memory())):
                    if each.pid == os.getpid() or (each.at and each.attempt != self.attempt):
                        os.pwrite(self._disk, _packed(each, each.noted_at), slot * SLOT.size)

    @functools.cached_property
    def _memory(self) -> tuple[int, int]:
        return (self._record.area or HostMemory.private().area(PREFIX)).table()

    def _count(self) -> int:
        descriptor, start = self._memory
        return int.from_bytes(os.pread(descriptor, COUNT.size, start), "little")

    def _in_memory(self, last: int = SLOTS) -> bytes:
        """Returns the table, or only its ``last`` slots. One that is taken but not yet written has zeros."""
        descriptor, start = self._memory
        count = self._count()
        size = min(count, SLOTS) * SLOT.size
        table = os.pread(descriptor, size, start + COUNT.size).ljust(size, b"\0")
        if last >= min(count, SLOTS):
            return table
        end = count % SLOTS * SLOT.size
        return (table[end:] + table[:end])[-last * SLOT.size :]

    def _new_slot(self) -> int:
        descriptor, start = self._memory
        with self._record.locked():
            count = self._count()
            os.pwrite(descriptor, COUNT.pack(count + 1), start)
        return count % SLOTS

    def _add(self, slots: list[bytes]) -> None:
        for slot in slots:
            self._store(self._new_slot(), slot)

    def _store(self, slot: int, data: bytes) -> None:
        self._known = None
        self._attach_disk()
        descriptor, start = self._memory
        os.pwrite(descriptor, data, start + COUNT.size + slot * SLOT.size)
        if self._disk is not None:
            os.pwrite(self._disk, data, slot * SLOT.size)

    def _now(self) -> float:
        self._clock = max(time.time(), math.nextafter(self._clock, math.inf))
        return self._clock


def without_ranges_of(paths: Iterable[str], exported: list[str]) -> list[str]:
    """Returns a result of `Appends.export` without the ranges of these portable paths."""
    files = set(map(checksum, paths))
    return [text for text in exported if (each := _imported(text)) and each.file not in files]


@contextlib.contextmanager
def _reader(path: Path) -> Iterator[tuple[ReadBytes, int]]:
    """Opens a table's file, and yields how to read it, and the number of its slots."""
    with path.open("rb", buffering=0) as file:
        # A power loss may have cut the last slot off.
        yield functools.partial(os.pread, file.fileno()), os.fstat(file.fileno()).st_size // SLOT.size


def _boot() -> int:
    with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id", "rb") as file:
        return checksum(file.read())
    return 1


def _packed(appended: AppendedRange, noted_at: float) -> bytes:
    return SLOT.pack(*appended[:4], noted_at, *appended[5:])


def _unpacked(table: bytes) -> Iterator[AppendedRange]:
    for fields in SLOT.iter_unpack(table):
        appended = AppendedRange(*fields)
        yield appended._replace(head=appended.head[: appended.size if appended.has_proof else 0])


def _newest(versions: Iterable[AppendedRange]) -> list[AppendedRange]:
    ordered = sorted(versions, key=lambda each: (each.at, each.noted_at, each.boot))
    return list({(each.file, each.pid, each.at): each for each in ordered}.values())


def _imported(text: str) -> AppendedRange | None:
    with contextlib.suppress(ValueError, struct.error):
        slot = bytes.fromhex(text)
        return _of_tail(tail) if (tail := tail_in(slot)) else next(_unpacked(slot), None)
    return None


def _of_tail(tail: Tail) -> AppendedRange:
    return AppendedRange(tail.file, 0, 0.0, tail.at, tail.at, tail.rank, start=tail.start, size=tail.end - tail.start)
