"""Uploads the outputs that have changed on this host, and publishes their list."""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal
from seamark._auto.files.logs import Tails
from seamark._auto.record import directory, names
from seamark._auto.record.events import RunRecord
from seamark._auto.sync import disks, lists, selection
from seamark._auto.sync.ledger import CLOCK_TICK, Ledger, training_periods
from seamark._auto.sync.lists import (
    CHUNK_BYTES,
    DATA,
    IN_FLIGHT,
    ListName,
    Moment,
    OutputEntry,
    OutputList,
    Shelf,
)
from seamark._auto.sync.selection import Selection, is_below
from seamark._base.exceptions import RestartAbort
from seamark._base.urls import is_url
from seamark._objects.archive import JOBS, Archive
from seamark._objects.chunks import DamagedObject
from seamark._objects.locations import store_at
from seamark._objects.store import StoreError
from seamark._worker.connection.notices import some
from seamark._worker.host.host_memory import HostMemory

ROUNDS, PAUSE = 3, 0.2
"""How often a file that is being written is read, and the seconds in between."""
LIST_EVERY = 3.0
"""The seconds between the lists of an upload that the machine's end may cut short."""
MOST_VISITS = 50


class OutputOrder(msgspec.Struct):
    """What a process needs to know to send a host's outputs.

    Attributes:
        directory, working: the run's directory, and the directory in which the script has started.
        record, roots, program, number: the name of the run record's area, its roots and program, and the set of ranks.
        states: the state directory of each training loop so far.
        job: the label with which the job owns the last of these.
        host, hosts: this host's index, and the number of hosts.
        seed, keeper: as for ``disks.writers``.
        own, foreign, included, excluded, caches: as in a `Selection`.
        elsewhere: the directories that an earlier host shares with this one, and sends.
        environ: the variables of the ranks that the emergency checkpoint writer lacks.
        copies_all: whether a directory travels even if it is as durable as the run's.
        sends_outputs, sends_compile_cache: what travels.
    """

    directory: str
    working: str
    record: str = ""
    roots: dict[str, str] = {}
    program: str = ""
    number: int = 1
    states: list[str] = []
    job: str = ""
    host: int = 0
    hosts: int = 1
    seed: str = ""
    keeper: int = -1
    own: list[str] = []
    foreign: list[str] = []
    included: list[str] = []
    excluded: list[str] = []
    caches: list[str] = []
    elsewhere: list[str] = []
    environ: dict[str, str] = {}
    copies_all: bool = False
    sends_outputs: bool = True
    sends_compile_cache: bool = False

    def check_owner(self) -> None:
        """Raises an OSError if a newer job has taken the run over."""
        if self.states and (store := store_at(self.states[-1])):
            JOBS[store.location] = self.job
            Archive(store).check_owner()

    def directories(self, journal: Journal) -> list[str]:
        """Returns the directories whose outputs have to travel."""
        added = filter(os.path.isdir, self.included)
        own = (path for path in self.own if selection.may_hold_outputs(path, self.working))
        found = {self.working, *added, *own, *selection.output_directories(journal, self.working)}
        return selection.outermost(path for path in found if self._travels(path))

    def _travels(self, path: str) -> bool:
        if any(is_below(path, each) for each in self.elsewhere):
            return False
        if self.copies_all or is_url(self.directory):
            return True
        disk = disks.disk_of(path)
        return not disk.is_shared and disk.mount != disks.disk_of(self.directory).mount


def signature(status: os.stat_result) -> str:
    """Returns a text that changes whenever a file is written or replaced."""
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def newest_moment(states: Sequence[str]) -> Moment | None:
    """Returns the moment of the newest checkpoint, given the state directory of each training loop."""
    steps = ((number, directory.saved_steps(state)) for number, state in reversed(list(enumerate(states))))
    return next(((number, max(found)) for number, found in steps if found), None)


class Sender:
    """Sends one host's outputs. It remembers which chunks are stored, so use one object for all checkpoints."""

    def __init__(self, memory: HostMemory) -> None:
        self._memory = memory
        self._stored: set[str] | None = None
        self._lists: dict[ListName, set[str]] = {}
        """The chunks of each stored list."""
        self._waiting = deque[Callable[[], object]]()

    def send(self, order: OutputOrder, step: int, *, hurries: bool = False, is_final: bool = False) -> list[str]:
        """Stores the outputs for the checkpoint of ``step``, and returns warnings. Raises an OSError if that fails.

        Args:
            hurries: whether the machine may be about to vanish. Then lists of what has arrived are published meanwhile,
                and nothing is sent if the checkpoint has a list without open files.
            is_final: whether the script has ended. Then a file that is still open stays so.
        """
        ledger, self._order, self._step = Ledger(self._memory, order.number), order, step
        with ledger.locked():
            self._held = held = ledger.holdings(order.directory)
            # An exiting rank closes its files, so that an archive becomes complete.
            has_open_files = any(entry.is_open for entry in held.entries.values())
            if hurries and held.sent == (len(order.states) - 1, step) and not has_open_files:
                return []
            self._shelf = Shelf(order.directory, order.host)
            try:
                found, warnings = self._look(ledger, is_final=is_final)
                order.check_owner()
                self._read_shelf()
                self._upload(found, hurries=hurries)
                name = self._publish()
            except BaseException:
                # Some chunks of this attempt may not have arrived.
                self._stored = None
                self._waiting.clear()
                raise
            held.sent, held.unsent = name.moment, sorted(self._missing)
            ledger.keep(held)
            # The next list tries again.
            with contextlib.suppress(OSError):
                self._delete_unused(name)
        if unread := sorted(self._missing):
            warnings.append(f"these outputs can't be read, and are lost with this machine: {some(unread, ', ')}")
        are_open = [path for path, entry in held.entries.items() if entry.is_open and not self._is_text(path)]
        if is_final and are_open:
            warnings.append(
                f"the script has not closed these files, so their copies may lack the end: {some(are_open, ', ')}"
            )
        return warnings

    def _is_text(self, path: str) -> bool:
        first = self._journal.first.get(real := self._absolute(path))
        return path.endswith(".log") or self._journal.is_log(real) or (first is not None and first.kind == "text")

    # --- finding the outputs -------------------------------------------------------------------------------

    def _look(self, ledger: Ledger, *, is_final: bool) -> tuple[dict[str, os.stat_result], list[str]]:
        order, held, self._at = self._order, self._held, time.time()
        record = RunRecord(order.roots, order.program, self._memory, order.record)
        record.places.append(order.directory)
        try:
            journal = Journal([each for each in record.read() if each.program == order.program], record.absolute)
        except RestartAbort as error:
            raise StoreError(error.reason) from None
        self._journal, self._tails = journal, Tails(record)
        roots, writers = order.directories(journal), disks.writers(order.seed, order.keeper)
        # A directory stays among them when the journal has no room for its files.
        roots = selection.outermost({*roots, *map(self._absolute, held.roots)} - set(order.elsewhere))
        held.foreign |= {path for path in writers.others if any(is_below(path, root) for root in roots)}
        rules = Selection(
            journal,
            [*held.periods, *training_periods(marks := ledger.marks())],
            own=order.own,
            known=set(map(self._absolute, (*held.entries, *held.unsent))),
            in_the_way=set(map(self._absolute, held.absent)),
            foreign={*held.foreign, *order.foreign},
            states={order.directory, *order.states},
            included=order.included,
            excluded=order.excluded,
            caches=order.caches,
            has_neighbours=order.working in writers.other_jobs,
            is_final=is_final,
        )
        found = {self._portable(path): status for root in roots for path, status in rules.walk(root)}
        is_in_setup = not max(marks, default=(0, True))[1]
        self._moved = self._moved_aside(record, [*rules.known, *journal.first], roots) if is_in_setup else {}
        found |= {path: os.lstat(kept) for path, kept in self._moved.items()}
        held.roots, self._missing = list(map(self._portable, roots)), set(map(self._portable, rules.unreadable))
        began = min((at for *_, at in marks), default=self._at)
        visit = lists.Visit(began, {self._portable(root): disks.disk_of(root).identity for root in roots})
        held.visits = [*(each for each in held.visits if each.began != began), visit][-MOST_VISITS:]
        warning = (
            f"another job works in {order.working} too. Files that compiled code or a subprocess writes there travel "
            "only if they are in a directory that the script has made, or that --include-output names"
        )
        return found, [warning] * rules.has_neighbours

    def _moved_aside(self, record: RunRecord, paths: list[str], roots: list[str]) -> dict[str, str]:
        """Returns where the outputs are that a restart has moved aside until it resumes."""
        pieces = (aside := Aside(record)).waiting(path for path in paths if any(is_below(path, at) for at in roots))
        return {self._portable(path): str(aside.file_of(each)) for path, each in pieces.items()}

    def _source(self, path: str) -> str:
        return self._moved.get(path) or self._absolute(path)

    def _portable(self, path: str) -> str:
        return names.portable(path, {".": self._order.working.rstrip("/")}).rstrip("/")

    def _absolute(self, path: str) -> str:
        return names.absolute(path, {".": self._order.working.rstrip("/")}) or "/"

    # --- uploading -----------------------------------------------------------------------------------------

    def _upload(self, found: dict[str, os.stat_result], *, hurries: bool) -> None:
        held, changed = self._held, []
        were_open = {path for path, entry in held.entries.items() if entry.is_open}
        held.absent = {path: each for path, each in held.absent.items() if path not in found and self._has(each)}
        held.entries = {path: each for path, each in held.entries.items() if path in found and self._has(each)}
        held.signatures = {path: each for path, each in held.signatures.items() if path in held.entries}
        for path, status in found.items():
            if not stat.S_ISREG(status.st_mode):
                with contextlib.suppress(FileNotFoundError):
                    held.entries[path] = self._other_entry(path, status)
            elif held.signatures.get(path) != signature(status):
                changed.append(path)
        changed.sort(key=lambda path: found[path].st_size)
        self._missing.update(changed)
        listed_at = 0.0
        for left in reversed(range(ROUNDS)):
            read = dict[str, os.stat_result]()
            for path in changed:
                if hurries and time.monotonic() > listed_at + LIST_EVERY:
                    self._settle(read)
                    self._publish()
                    listed_at = time.monotonic()
                if before := self._upload_file(path):
                    read[path] = before
            # A log stays open, but a checkpoint that the script is saving is soon complete.
            changed = [path for path in self._settle(read) if path not in were_open]
            if not changed or not left:
                return
            time.sleep(PAUSE)

    def _other_entry(self, path: str, status: os.stat_result) -> OutputEntry:
        if stat.S_ISDIR(status.st_mode):
            return OutputEntry("directory", status.st_mode & 0o777, status.st_mtime_ns)
        target = os.readlink(self._absolute(path))
        if os.path.isabs(target) and is_below(target, self._order.working):
            target = os.path.relpath(target, os.path.dirname(self._absolute(path)))
        return OutputEntry("link", 0o777, status.st_mtime_ns, target=target)

    def _upload_file(self, path: str) -> os.stat_result | None:
        """Uploads a file's new chunks, and returns its status from before. It counts as open until `_settle`."""
        self._held.signatures.pop(path, None)
        try:
            with open(os.open(self._source(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
                status, chunks, size = os.fstat(file.fileno()), [], 0
                # A write within the same tick of the clock would not change the file's times.
                time.sleep(min(max(status.st_ctime + CLOCK_TICK - time.time(), 0), CLOCK_TICK))
                while data := file.read(min(CHUNK_BYTES, status.st_size - size)):
                    chunks.append(self._upload_chunk(data))
                    size += len(data)
        except StoreError:
            raise
        except FileNotFoundError:
            self._held.entries.pop(path, None)
            self._missing.discard(path)
            return None
        except OSError:
            return None
        entry = OutputEntry("file", status.st_mode & 0o777, status.st_mtime_ns, size, tuple(chunks), is_open=True)
        self._held.entries[path] = entry
        self._missing.discard(path)
        return status

    def _upload_chunk(self, data: bytes) -> str:
        assert self._stored is not None
        if (digest := lists.digest_of(data)) not in self._stored:
            if len(self._waiting) >= IN_FLIGHT:
                self._waiting.popleft()()
            self._waiting.append(self._shelf.store.begin_put(f"{DATA}/{digest}", [data]))
            self._stored.add(digest)
        return digest

    def _settle(self, read: dict[str, os.stat_result]) -> list[str]:
        """Marks the files that were read whole, removes them from ``read``, and returns the others.

        A file that was half written is either still open, or has changed since.
        """
        are_open = disks.writers(self._order.seed, self._order.keeper).own if read else set()
        for path, before in list(read.items()):
            with contextlib.suppress(OSError):
                if (real := self._source(path)) not in are_open and signature(os.lstat(real)) == signature(before):
                    self._held.entries[path] = replace(self._held.entries[path], is_open=False)
                    self._held.signatures[path] = signature(read.pop(path))
        return list(read)

    def _has(self, entry: OutputEntry) -> bool:
        return self._stored is not None and self._stored.issuperset(entry.chunks)

    # --- the lists -----------------------------------------------------------------------------------------

    def _read_shelf(self) -> None:
        """Finds out which chunks are stored, unless this object has written the present lists."""
        found = self._shelf.names()
        if self._stored is not None and self._lists.keys() == set(found):
            return
        self._lists = {name: set() for name in found}
        for name in found:
            with contextlib.suppress(DamagedObject):
                self._lists[name] = self._shelf.read(name).chunks
        self._stored = self._shelf.chunks()
        if not is_url(self._order.directory):
            # A killed writer may have left half a file.
            self._delete_chunks(self._stored.difference(*self._lists.values()))

    def _publish(self) -> ListName:
        order, held = self._order, self._held
        while self._waiting:
            self._waiting.popleft()()
        order.check_owner()
        serial = 1 + max((name.serial for name in self._lists), default=0)
        name = ListName(serial, order.hosts, len(order.states) - 1, self._step)
        roots = sorted({*held.roots, *held.absent_roots})
        outputs = OutputList(1, self._at, disks.boot_id(), roots, held.absent | held.entries, sorted(self._missing))
        self._shelf.write(name, replace(outputs, visits=held.visits, tails=self._tails.export()))
        self._lists[name] = outputs.chunks
        return name

    def _delete_unused(self, newest: ListName) -> None:
        """Keeps only the newest list, and those of the checkpoints from which a new machine may resume now."""
        order, store = self._order, self._shelf.store
        # Such a cache deletes at once, while the newer list may still wait in it.
        if store.has_write_back_cache:
            return
        moment = newest_moment(order.states)
        kept = {newest, lists.list_for(self._lists, moment) or newest}
        if moment == newest.moment and order.hosts > 1:
            # A lost host has no list for an emergency checkpoint, so the run may go back to the one before it.
            before = max(directory.saved_steps(order.states[moment[0]]) - {moment[1]}, default=0)
            kept.add(lists.list_for(self._lists, (moment[0], before)) or newest)
        order.check_owner()
        store.delete([str(name) for name in self._lists.keys() - kept])
        self._lists = {name: self._lists[name] for name in kept}
        self._delete_chunks((self._stored or set()).difference(*self._lists.values()))
        if not order.host and all(name.hosts == order.hosts for name in kept) and moment:
            for shelf in lists.shelves_of(order.directory):
                if shelf.host >= order.hosts:
                    shelf.store.delete_folder()

    def _delete_chunks(self, chunks: set[str]) -> None:
        assert self._stored is not None
        self._stored -= chunks
        self._shelf.store.delete([f"{DATA}/{chunk}" for chunk in chunks])
