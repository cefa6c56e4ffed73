"""The record of a run: a list of events, as plain data. It is a stored format.

The processes of a host append to one list in the job's memory. From the first training on, that list is also a file
``record-ID.jsonl`` beside the state. A reader joins the files of all hosts and jobs. Each line is ``[CRC32, event]``.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from seamark._auto.phases import is_loop
from seamark._auto.record import names, stored_records
from seamark._auto.record.fingerprint import RunFingerprint
from seamark._auto.record.lines import line_of, texts_in
from seamark._auto.record.stored_records import RecordUploader
from seamark._base.aborts import RunRefused
from seamark._base.environment import AUTO_RESUME, FIRST_JOB, JOB, attempt_number
from seamark._migrations.run import events_before_record
from seamark._objects.locations import store_at
from seamark._objects.store import abort_after
from seamark._worker.host.host_memory import HostMemory

FILES = "record-*.jsonl"
UPDATED = "an optimizer has stepped"
"""The name of the `Note` that is recorded when setup ends and training starts."""
RESUMED = "resumed"
"""The name of the `Note` that tells a launcher process that its ranks have resumed, which ends its replay."""
PARENT = "parent"
"""The name of the `Note` with a run's ``Parent``, and the ``job`` of the events that the run has from its parent."""
Kind = Literal["directory", "text", "binary", "checkpoint", "link"]
Writer = Literal["stream", "update", "thread"]


class Event(msgspec.Struct, tag=True, kw_only=True, omit_defaults=True):
    """The fields of all events, which `RunRecord.add` sets.

    Attributes:
        job, restarts: together identify the *attempt* that recorded the event.
        program: the name of the script, because a command may run several.
    """

    at: float = 0.0
    job: str = ""
    restarts: str = ""
    program: str = ""
    rank: int = 0


class TrainingStarted(Event):
    """Records that a training loop started or resumed. The latest event with a given ``number`` applies.

    Attributes:
        number: the zero-based index of the training loop in the run.
        loop: the site of the outermost loop, and how often it had run before. The site is empty for a trainer.
        directory, output: where the state is saved, and a trainer's output directory.
        identity, seed: the name of the run, and the string from which its ranks derive their seeds.
        command: the result of ``names.pattern_of`` for the script's arguments.
        prefers_newer: whether a newer checkpoint written by the script takes precedence over Seamark's state.
    """

    number: int
    loop: tuple[str, int]
    directory: str
    output: str = ""
    identity: str = ""
    seed: str = ""
    command: int = 0
    prefers_newer: bool = False
    fingerprint: RunFingerprint | None = None


class Wrote(Event):
    """Records that the script created or changed a path.

    Attributes:
        stage: the part of the script that wrote the path, as in ``ScriptPosition``.
        is_new: whether the path did not exist.
        pattern, has_time: the results of ``names.pattern_of`` and ``names.has_time``.
        has_pid: whether the name has the ID of the process.
        is_renamed: whether the script has renamed another file to the path.
        has_optimizer: whether code outside of a training loop wrote it when the script had an optimizer.
        is_of_script: whether the script's own code wrote it in a training loop, and not a framework.
    """

    path: str
    kind: Kind
    stage: int = msgspec.field(name="phase")
    is_new: bool = False
    pattern: int = 0
    has_time: bool = False
    is_renamed: bool = False
    has_optimizer: bool = False
    has_pid: bool = False
    is_of_script: bool = False

    @property
    def is_of_loop(self) -> bool:
        """Whether a training loop wrote the path."""
        return is_loop(self.stage)


class Marked(Event):
    """Records that a path written by the script is an input or a log, or that rerun setup code has recreated it.

    A log is "unrecorded" if the job writes it in a way that leaves no ranges, as a child process or a seek does.
    """

    path: str
    mark: Literal["input", "log", "table", "events", "unrecorded", "made again"]


class Writing(Event):
    """Records that a writer other than a plain log has a file, or has finished it. The latest event applies.

    Attributes:
        writer: whether the file is kept open, changed in place, or written by a background thread.
        stage: as in `Wrote`.
        is_own, is_new: whether no other job can need the file, and whether the run has created it.
        in_setup: whether code that runs again on resume may open the file.
    """

    path: str
    writer: Writer
    stage: int = msgspec.field(name="phase")
    is_own: bool = False
    in_setup: bool = False
    is_new: bool = False
    is_database: bool = False
    is_over: bool = False


class Note(Event):
    """Records a named value, such as the id of a logger's run. The latest note with a given name applies."""

    name: str
    value: Any = True


class DamagedRecord(RunRefused):
    """Raised when the run record is unreadable or inconsistent. It aborts the job."""

    def __init__(self, path: object, why: str) -> None:
        super().__init__(
            f"the record of the run in {path} is damaged: {why}. Nothing was deleted. Restore the directory from a "
            "backup, or use --from-scratch to start again"
        )


def own_job() -> str:
    """Returns an identifier that all processes of this job share, and that no other job has."""
    name = os.environ.get(FIRST_JOB) or os.environ.get(JOB, "")
    return f"{name} {os.environ.get(AUTO_RESUME, '')}"


def read_events(directory: str) -> list[Event]:
    """All events in a directory, the oldest first. Raises `DamagedRecord`."""
    record = RunRecord({})
    record.places.append(directory)
    return record.read()


def only[E: Event](kind: type[E], events: list[Event]) -> list[E]:
    """The events of one class."""
    return [event for event in events if isinstance(event, kind)]


def latest_trainings(events: list[Event]) -> list[TrainingStarted]:
    """The last start of each training loop, in the order of the loops."""
    by_number = {each.number: each for each in only(TrainingStarted, events)}
    return [by_number[number] for number in sorted(by_number)]


class RunRecord:
    """Reads and appends to the run record from one process.

    Write errors are ignored, because checkpoints and snapshots already report a full disk or full memory.

    Args:
        roots: as for ``names.portable``.
        memory, name: the job's memory on this host, and the area in it.

    Attributes:
        host: an identifier for this combination of host and job.
        places: the directories that events are written to. Events are also read from the first one.
    """

    def __init__(
        self, roots: Mapping[str, str], program: str = "", memory: HostMemory | None = None, name: str = ""
    ) -> None:
        self.roots, self.program, self.rank = roots, program, 0
        self.job = own_job()
        self.restarts = str(attempt_number())
        self.host = memory.id if memory else secrets.token_hex(8)
        self.area = memory.area(name) if memory else None
        self.places: list[str] = []
        self._file, self._lock, self._without_area = f"record-{self.host}.jsonl", threading.RLock(), bytearray()
        self._read_up_to: dict[str, int] = {}
        self._before_record: dict[str, list[Event]] = {}
        self._events: list[Event] = []
        self._note_names: set[str] = set()
        self._is_behind = False
        self._uploaders: dict[tuple[str, int], RecordUploader | None] = {}

    def portable(self, path: str) -> str:
        """Converts an absolute path to the mount-independent form stored in the record."""
        return names.portable(path, self.roots)

    def absolute(self, path: str) -> str:
        """Converts a recorded path to an absolute path for this process."""
        return names.absolute(path, self.roots)

    def is_present(self, event: Event) -> bool:
        """Whether the current attempt recorded ``event``."""
        return event.job == self.job and event.restarts == self.restarts

    @property
    def local_places(self) -> list[str]:
        """A list with the record's primary directory, or an empty list in object storage, whose files are immutable."""
        return [place for place in self.places[:1] if not self._uploader(place)]

    def host_folder(self, name: str) -> Path:
        """Returns a folder on this host's disk, for files that object storage can't take. It may not exist yet."""
        working = self.absolute(".")
        if os.access(working, os.W_OK):
            return Path(working, name)
        return Path(tempfile.gettempdir(), f"{name}-{os.geteuid()}")

    def has_read(self, host: str) -> bool:
        """Whether `read` has found events of this combination of host and job."""
        return f"record-{host}.jsonl" in self._read_up_to

    def add(self, event: Event, *, uploads: bool = True) -> None:
        """Appends an event. Any thread may call it."""
        event.at, event.job, event.restarts = round(time.time(), 3), self.job, self.restarts
        event.program, event.rank = self.program, self.rank
        self.append([event])
        # The set-up on another host may look for the path next.
        is_awaited = isinstance(event, Marked) and event.mark == "made again" and stored_records.has_peers()
        self.flush(syncs=isinstance(event, TrainingStarted) or is_awaited, uploads=uploads)

    def append(self, events: list[Event]) -> None:
        """Appends events as they are. The next `add` or `flush` writes them to the record's directories."""
        texts = (json.dumps(msgspec.to_builtins(event), separators=(",", ":")).encode() for event in events)
        lines = b"".join(map(line_of, texts))
        with contextlib.suppress(OSError), self.locked():
            (self.area.append if self.area else self._without_area.extend)(lines)

    def wait_for_uploads(self) -> None:
        """Waits for pending uploads. Call it before removing the record, which a late upload would recreate."""
        for uploader in filter(None, map(self._uploader, self.places)):
            uploader.wait()

    def flush(self, *, syncs: bool, uploads: bool = True) -> None:
        """Writes this host's new events to its record file in each of the record's directories."""
        self._is_behind = False
        for place in self.places:
            if uploader := self._uploader(place):
                if uploads:
                    uploader.flush(waits=syncs)
                continue
            try:
                with self.locked(), open(os.path.join(place, self._file), "ab") as file:
                    file.write(self._of_host(file.tell()))
                    if syncs:
                        file.flush()
                        os.fsync(file.fileno())
            except OSError:
                self._is_behind = True

    def catch_up(self) -> None:
        """Writes the events that a full disk has refused. A later job can't use a checkpoint without them."""
        if self._is_behind:
            self.flush(syncs=False, uploads=False)

    def read(self, *, only_host: bool = False) -> list[Event]:
        """All events so far, the oldest first. Raises `DamagedRecord`."""
        with self._lock:
            self._take(self._file, self._of_host(self._read_up_to.get(self._file, 0)))
            first: list[Event] = []
            if self.places and not only_host:
                first = self._read_before_record(self.places[0])
                if self.local_places:
                    self._read_files(self.places[0])
                else:
                    self._read_stored(self.places[0])
            return first + sorted(self._events, key=lambda event: event.at)

    def has_note(self, name: str) -> bool:
        """Whether ``read(only_host=True)`` would return a `Note` of this name. It doesn't go through the events."""
        with self._lock:
            self._take(self._file, self._of_host(self._read_up_to.get(self._file, 0)))
            return name in self._note_names

    def _read_files(self, place: str) -> None:
        for path in Path(place).glob(FILES):
            try:
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    file.seek(self._read_up_to.get(path.name, 0))
                    self._take(path.name, file.read())
            except (OSError, ValueError, msgspec.ValidationError) as error:
                raise DamagedRecord(place, f"{path.name} can't be read ({error})") from None

    def _read_before_record(self, place: str) -> list[Event]:
        if place not in self._before_record:
            try:
                self._before_record[place] = msgspec.convert(events_before_record(place), list[_ANY_EVENT])
            except ValueError as error:
                raise DamagedRecord(place, str(error)) from None
        return self._before_record[place]

    def _read_stored(self, place: str) -> None:
        try:
            for name, data in stored_records.read(place).items():
                self._take(name, data[self._read_up_to.get(name, 0) :])
        except OSError as error:
            raise abort_after(error, f"it is not known whether the run has a checkpoint: {error}") from None
        except (ValueError, msgspec.ValidationError) as error:
            raise DamagedRecord(place, f"a file can't be read ({error})") from None

    def _uploader(self, place: str) -> RecordUploader | None:
        if (key := (place, os.getpid())) not in self._uploaders:
            store = store_at(place)
            self._uploaders[key] = RecordUploader(store, self.host, lambda: self._of_host(0)) if store else None
        return self._uploaders[key]

    def _take(self, name: str, data: bytes) -> None:
        for text, size in texts_in(data):
            event = msgspec.convert(json.loads(text), _ANY_EVENT)
            self._events.append(event)
            if isinstance(event, Note):
                self._note_names.add(event.name)
            self._read_up_to[name] = self._read_up_to.get(name, 0) + size

    def _of_host(self, start: int) -> bytes:
        return self.area.read_appended(start) if self.area else bytes(self._without_area[start:])

    def renew_lock(self) -> None:
        """Makes `locked` usable in a fork, which may have inherited the lock from a thread that it lacks."""
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps the host's other processes and threads from changing the record in this block."""
        with self._lock, self.area.locked() if self.area else contextlib.nullcontext():
            yield


_ANY_EVENT: Any = TrainingStarted | Wrote | Marked | Writing | Note
