"""Uploads the outputs that have changed on this host, and publishes their list."""

from __future__ import annotations

import abc
import contextlib
import functools
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import BinaryIO

from msgspec.structs import replace

from seamark._auto.files.appends import Appends
from seamark._auto.files.series import CLOCK_TICK
from seamark._auto.files.writers import databases
from seamark._auto.files.writers.writings import Writings
from seamark._auto.record.names import is_below, portable
from seamark._auto.sync import choice, disks, lists, saved_states, secret_files
from seamark._auto.sync.comparing import has_chunk, stamp_of
from seamark._auto.sync.ledger import Holdings, Ledger
from seamark._auto.sync.lists import CHUNK_BYTES, DATA, IN_FLIGHT, ListName, Moment, OutputEntry, OutputList, Shelf
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.survey import Survey
from seamark._base.urls import is_url
from seamark._objects.chunks import DamagedObject
from seamark._objects.store import StoreError
from seamark._worker.connection.notices import some
from seamark._worker.host.host_memory import HostMemory

ROUNDS, PAUSE = 3, 0.2
"""How often a file that is being written is read, and the seconds in between."""
MOST_LOOKS = 8
"""How often the outputs are collected if a log is rotated each time."""
MOST_REMOVED = 1_000
LOGS = (".log", ".wandb")
"""The endings of the logs that libraries write."""


def signature(status: os.stat_result) -> str:
    """Returns a text that changes whenever a file is written or replaced."""
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _is_denied(path: str) -> bool:
    """Whether the permissions keep the job from reading a file or a folder."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


class OutputCollector(abc.ABC):
    """Reads the outputs that have changed on one host, and lists all. A subclass says where their chunks go."""

    _order: OutputOrder
    _held: Holdings

    def __init__(self, memory: HostMemory) -> None:
        self._memory = memory
        self._stored: set[str] | None = None
        """The chunks that need not be put again."""

    @abc.abstractmethod
    def _put(self, digest: str, data: bytes) -> None:
        """Takes a new chunk. Raises a ``StoreError`` if it can't."""

    def _begin_with(self, survey: Survey) -> None:
        self._survey = survey
        self._found = {survey.portable(path): status for path, status in survey.findings.outputs.items()}
        self._missing = set(map(survey.portable, survey.findings.unreadable))
        self._denied: set[str] = set()

    def _check_limit(self, ledger: Ledger, moment: Moment) -> None:
        limit = ledger.restored().limit
        if limit and limit < moment:
            raise StoreError("this host does not have those of that step")

    def _unreadable(self) -> StoreError:
        return StoreError(f"can't read {some(sorted(self._missing), ', ')}")

    def _arrived_chunks(self, ledger: Ledger) -> dict[str, bytes]:
        """Returns the chunks of this host's outputs that have come in a parcel, and so may not be stored."""
        chunks = {digest: data for each in ledger.parcels.arrived().values() for digest, data in each.chunks.items()}
        entries = (self._held.absent | self._held.entries).values() if chunks else ()
        return {digest: chunks[digest] for entry in entries for digest in entry.chunks if digest in chunks}

    def _is_log(self, path: str) -> bool:
        return path.endswith(LOGS) or self._survey.ownership.is_log(self._survey.absolute(path))

    def _is_text(self, path: str) -> bool:
        first = self._survey.journal.first.get(self._survey.absolute(path))
        return self._is_log(path) or (first is not None and first.kind == "text")

    def _source(self, path: str) -> str:
        """Returns the real path of the file that has an output's content."""
        absolute = self._survey.absolute(path)
        return self._survey.moved.get(absolute) or os.path.realpath(absolute)

    # --- reading -------------------------------------------------------------------------------------------

    def _collect(self, arrived: Mapping[str, bytes], stay_open: Collection[str] = ()) -> None:
        """Puts the ``arrived`` chunks and those of the changed files. It does not wait for those that ``stay_open``."""
        for data in arrived.values():
            self._collect_chunk(data)
        self._collect_found(stay_open)
        for _ in range(1, MOST_LOOKS):
            # Parts of a log from both sides of a rotation would lack some lines, or have them twice.
            if not self._survey.rotated_since():
                return
            self._begin_with(self._survey.again())
            self._collect_found(stay_open)
        self._missing |= self._survey.rotated_since()

    def _collect_found(self, stay_open: Collection[str]) -> None:
        held, found, changed = self._held, self._found, []
        were_open = {path for path, entry in held.entries.items() if entry.is_open}.union(stay_open)
        held.absent = {path: each for path, each in held.absent.items() if path not in found and self._has(each)}
        self._drop_removed()
        held.signatures = {path: each for path, each in held.signatures.items() if path in held.entries}
        for path, status in found.items():
            if not stat.S_ISREG(status.st_mode):
                with contextlib.suppress(FileNotFoundError):
                    self._set_entry(path, self._other_entry(path, status))
            elif held.signatures.get(path) != signature(status):
                changed.append(path)
            elif not held.entries[path].is_own:
                self._set_entry(path, held.entries[path])
        changed.sort(key=lambda path: found[path].st_size)
        self._missing.update(changed)
        for left in reversed(range(ROUNDS)):
            read = dict[str, os.stat_result]()
            for path in changed:
                if before := self._collect_file(path):
                    read[path] = before
            # A log stays open, but a checkpoint that the script is saving is soon complete.
            changed = [path for path in self._settle(read) if path not in were_open]
            if not changed or not left:
                break
            time.sleep(PAUSE)
        # No later checkpoint could store these either, and the script can't depend on their contents.
        self._denied = {path for path in self._missing if _is_denied(self._survey.absolute(path))}
        self._missing -= self._denied

    def _drop_removed(self) -> None:
        """Drops the entries whose files have vanished under this job, and those whose chunks are not stored."""
        held = self._held
        survey = self._survey
        for path, entry in list(held.entries.items()):
            if path not in self._found and not survey.is_still_wanted(survey.absolute(path)):
                del held.entries[path]
                if entry.earlier and not os.path.lexists(survey.absolute(path)):
                    held.removed[path] = OutputEntry(entry.kind, 0, 0, earlier=entry.earlier)
            elif not self._has(entry):
                del held.entries[path]
        removed = [(path, entry) for path, entry in held.removed.items() if path not in self._found]
        held.removed = dict(removed[-MOST_REMOVED:])

    def _set_entry(self, path: str, entry: OutputEntry) -> None:
        before = self._held.entries.get(path)
        self._held.entries[path] = replace(entry, earlier=before.earlier if before else (), is_own=True)

    def _other_entry(self, path: str, status: os.stat_result) -> OutputEntry:
        if stat.S_ISDIR(status.st_mode):
            return OutputEntry("directory", status.st_mode & 0o777, status.st_mtime_ns)
        link = self._survey.absolute(path)
        target = os.readlink(link)
        if os.path.isabs(target) and is_below(link, self._order.working):
            # The working directory, or a symlink in it, may be another on the next machine.
            real = os.path.join(os.path.realpath(os.path.dirname(target)), os.path.basename(target))
            target = os.path.relpath(real, os.path.realpath(os.path.dirname(link)))
        return OutputEntry("link", 0o777, status.st_mtime_ns, target=target)

    def _collect_file(self, path: str) -> os.stat_result | None:
        """Puts a file's new chunks, and returns its status from before. It counts as open until `_settle`."""
        held = self._held
        held.signatures.pop(path, None)
        try:
            with open(os.open(self._source(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                status = os.fstat(file.fileno())
                # A write within the same tick of the clock would not change the file's times.
                time.sleep(min(max(status.st_ctime + CLOCK_TICK - time.time(), 0), CLOCK_TICK))
                entry = self._read(path, file, status)
        except StoreError:
            raise
        except FileNotFoundError:
            held.entries.pop(path, None)
            self._missing.discard(path)
            return None
        except OSError:
            return None
        self._missing.discard(path)
        if entry is None:
            held.secrets.add(path)
            self._survey.findings.secrets.add(self._survey.absolute(path))
            del self._survey.findings.outputs[self._survey.absolute(path)]
            return None
        held.secrets.discard(path)
        # Where times are whole seconds, only a second look shows that the file was not rewritten meanwhile.
        before = held.entries.get(path)
        is_sure = stamp_of(status.st_size, status.st_ctime_ns) or (before and before.chunks == entry.chunks)
        (held.unsure.discard if is_sure else held.unsure.add)(path)
        self._set_entry(path, entry)
        return status

    def _read(self, path: str, file: BinaryIO, status: os.stat_result) -> OutputEntry | None:
        """Puts the content of a file, and returns its entry; None if it may hold a secret."""
        may_hold_secrets = self._survey.absolute(path) in self._order.included
        if not may_hold_secrets and path in self._held.secrets and status.st_size > secret_files.LARGEST_TEXT:
            return None
        chunks = self._unchanged_chunks(path, file, status)
        size = len(chunks) * CHUNK_BYTES
        file.seek(size)
        while data := file.read(min(CHUNK_BYTES, status.st_size - size)):
            if not size and not may_hold_secrets and secret_files.reveals_secret(data, self._order.secrets):
                return None
            chunks.append(self._collect_chunk(data))
            size += len(data)
        return OutputEntry(
            "file",
            status.st_mode & 0o777,
            status.st_mtime_ns,
            size,
            tuple(chunks),
            is_open=True,
            inode=f"{status.st_dev} {status.st_ino}" if status.st_nlink > 1 else "",
            is_sparse=status.st_blocks * 512 < status.st_size,
        )

    def _unchanged_chunks(self, path: str, file: BinaryIO, status: os.stat_result) -> list[str]:
        """Returns the whole chunks of a log that are stored already, without reading them all."""
        before = self._held.entries.get(path)
        if before is None or not self._is_log(path):
            return []
        count = min(before.size, status.st_size) // CHUNK_BYTES
        # A resume may have cut the log.
        while count and not has_chunk(file, before, count - 1):
            count -= 1
        return list(before.chunks[:count]) if count and has_chunk(file, before, 0) else []

    def _collect_chunk(self, data: bytes) -> str:
        assert self._stored is not None
        if (digest := lists.digest_of(data)) not in self._stored:
            self._put(digest, data)
            self._stored.add(digest)
        return digest

    def _settle(self, read: dict[str, os.stat_result]) -> list[str]:
        """Marks the files that were read whole, removes them from ``read``, and returns the others.

        A file that was half written is either still open, or has changed since.
        """
        held = self._held
        are_open = disks.writers(self._order.seed, self._order.keeper).own if read else set()
        for path, before in list(read.items()):
            with contextlib.suppress(OSError):
                if (real := self._source(path)) not in are_open and signature(os.lstat(real)) == signature(before):
                    held.entries[path] = replace(held.entries[path], is_open=False)
                    del read[path]
                    if path not in held.unsure:
                        held.signatures[path] = signature(before)
        return list(read)

    def _has(self, entry: OutputEntry) -> bool:
        return self._stored is not None and self._stored.issuperset(entry.chunks)

    # --- listing -------------------------------------------------------------------------------------------

    def _list(self) -> OutputList:
        order, held, survey = self._order, self._held, self._survey
        outputs = OutputList(
            at=time.time(),
            roots=sorted({*map(survey.portable, survey.roots), *held.absent_roots}),
            entries=held.absent | held.entries,
            missing=sorted(self._missing),
            tails=Appends(survey.record).export(),
            job=order.job_checksum,
            disks={survey.portable(root): disks.disk_of(root).identity for root in survey.roots},
            left=self._unstored_stamps(),
            removed=held.removed,
            left_out=sorted({*map(survey.portable, survey.findings.secrets | survey.findings.left_out), *self._denied}),
        )
        return outputs.renamed(functools.partial(portable, roots=order.moved)) if order.moved else outputs

    def _unstored_stamps(self) -> dict[str, str]:
        """Returns ``OutputList.left``."""
        stamps = {}
        for path, status in self._found.items():
            entry = self._held.entries.get(path)
            stamp = stamp_of(status.st_size, status.st_mtime_ns)
            is_newer = entry is not None and entry.kind != "directory" and status.st_mtime_ns > entry.mtime
            if stamp and (is_newer or path in self._missing):
                stamps[path] = stamp
        return stamps


class Sender(OutputCollector):
    """Sends one host's outputs. It remembers which chunks are stored, so use one object for all checkpoints."""

    def __init__(self, memory: HostMemory) -> None:
        super().__init__(memory)
        self._lists: dict[ListName, set[str]] = {}
        """The chunks of each stored list."""
        self._damaged: set[ListName] = set()
        self._waiting = deque[Callable[[], object]]()

    def send(self, order: OutputOrder, step: int, *, hurries: bool = False, is_final: bool = False) -> list[str]:
        """Stores the outputs for the checkpoint of ``step``, and returns warnings. Raises an OSError if that fails.

        Args:
            hurries: whether the machine may be about to vanish. Then nothing is uploaded if the checkpoint has a list
                without open files.
            is_final: whether the script has ended. Then a file that is still open stays so.
        """
        ledger, self._order, self._step = Ledger(self._memory, order.number), order, step
        with ledger.locked():
            if not is_final:
                self._check_limit(ledger, (len(order.states) - 1, step))
            self._held = held = ledger.holdings(order.directory)
            # An exiting rank closes its files, so that an archive becomes complete.
            has_open_files = any(entry.is_open for entry in held.entries.values())
            is_stored = hurries and held.sent == (len(order.states) - 1, step) and not has_open_files
            self._shelf = Shelf(order.directory, order.host)
            survey = Survey(order, ledger, held, is_final=is_final)
            self._begin_with(survey)
            if hurries:
                # The next job has to know the files of the last steps, also if their rank was cut off.
                survey.record.flush(syncs=True)
            if is_stored and not self._unstored_stamps():
                return []
            try:
                order.check_owner()
                self._read_shelf()
                if not is_stored:
                    self._shelf.restrict_to(status.st_mode for status in self._found.values())
                    self._collect(self._arrived_chunks(ledger))
                name = self._publish()
            except BaseException:
                # Some chunks of this attempt may not have arrived.
                self._stored = None
                self._waiting.clear()
                raise
            if is_stored:
                return []
            # The rotation of a log leads to another look.
            survey = self._survey
            warnings = list(survey.notes())
            held.sent = None if self._missing else name.moment
            held.unsent = sorted(self._missing)
            held.damaged -= self._stored or set()
            held.roots = list(map(survey.portable, survey.roots))
            held.sightings.settle(survey.findings.outputs)
            ledger.keep(held)
            ledger.parcels.drop_arrived()
            # The next list tries again.
            with contextlib.suppress(OSError):
                self._delete_unused(name)
        if self._missing and not is_final:
            raise self._unreadable()
        if unread := sorted(self._missing | self._denied):
            warnings.append(f"these outputs can't be read, and are lost with this machine: {some(unread, ', ')}")
        if is_final and (are_open := self._unfinished()):
            warnings.append(
                f"the script has not closed these files, so their copies may lack the end: {some(are_open, ', ')}"
            )
        return warnings

    def _unfinished(self) -> list[str]:
        """Returns the open files whose writers may still have something to add. Some are whole at any time."""
        survey = self._survey
        in_place = Writings(survey.record, survey.events, "update").earlier

        def is_whole(path: str) -> bool:
            updated = in_place.get(survey.absolute(path))
            is_updated = updated is not None and not updated.is_over
            return is_updated or self._is_text(path) or databases.is_part_of_database(self._source(path))

        return [path for path, entry in self._held.entries.items() if entry.is_open and not is_whole(path)]

    def _put(self, digest: str, data: bytes) -> None:
        if len(self._waiting) >= IN_FLIGHT:
            self._waiting.popleft()()
        self._waiting.append(self._shelf.store.begin_put(f"{DATA}/{digest}", [data]))

    # --- the lists -----------------------------------------------------------------------------------------

    def _read_shelf(self) -> None:
        """Finds out which chunks are stored, unless this object has written the present lists."""
        found = self._shelf.names()
        if self._stored is not None and self._lists.keys() == set(found):
            return
        self._stored = self._shelf.chunks()
        self._lists = {}
        self._damaged = set()
        for name in found:
            try:
                self._lists[name] = self._shelf.read(name).chunks
            except DamagedObject:
                # Any chunk may be the only copy of one of its files.
                self._lists[name] = set(self._stored)
                self._damaged.add(name)
        self._stored -= self._held.damaged
        if not is_url(self._order.directory):
            # A killed writer may have left half a file.
            self._delete_chunks(self._stored.difference(*self._lists.values()))

    def _publish(self) -> ListName:
        order = self._order
        while self._waiting:
            self._waiting.popleft()()
        order.check_owner()
        serial = 1 + max((name.serial for name in self._lists), default=0)
        name = ListName(serial, order.hosts, len(order.states) - 1, self._step)
        outputs = self._list()
        intact = [chunks for each, chunks in self._lists.items() if each not in self._damaged]
        self._shelf.write(name, outputs, intact)
        assert self._stored is not None
        self._stored.update(outputs.pages)
        self._lists[name] = outputs.chunks
        return name

    def _delete_unused(self, newest: ListName) -> None:
        """Keeps only the newest list, and those of the checkpoints, even if they are damaged."""
        order, store = self._order, self._shelf.store
        # Such a cache deletes at once, while the newer list may still wait in it.
        if store.has_write_back_cache:
            return
        saved = saved_states.begun_moments(order.states)
        self._damaged = {name for name in self._damaged if name.moment in saved}
        intact = self._lists.keys() - self._damaged
        kept = {newest, *choice.lists_to_try(intact, saved)}
        order.check_owner()
        store.delete([str(name) for name in intact - kept])
        self._lists = {name: self._lists[name] for name in kept | self._damaged}
        self._delete_chunks((self._stored or set()).difference(*self._lists.values()))
        if not order.host and all(name.hosts == order.hosts for name in kept) and saved:
            for shelf in lists.shelves_of(order.directory):
                if shelf.host >= order.hosts and shelf.is_intact():
                    shelf.store.delete_folder()

    def _delete_chunks(self, chunks: set[str]) -> None:
        assert self._stored is not None
        self._stored -= chunks
        self._shelf.store.delete([f"{DATA}/{chunk}" for chunk in chunks])
