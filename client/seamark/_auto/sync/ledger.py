"""What a host knows of a run's outputs. It is kept in the job's memory, which outlives the ranks and the courier."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from seamark._auto.files.series import CLOCK_TICK
from seamark._auto.files.write_log import WriteLog
from seamark._auto.sync.lists import ListName, Moment, OutputEntry, decoded, encoded
from seamark._auto.sync.ownership import Sightings
from seamark._auto.sync.parcels import KeptParcels
from seamark._auto.sync.selection import Period
from seamark._worker.host.host_memory import HostMemory


class Holdings(msgspec.Struct):
    """The outputs that a host has sent or restored. The paths are as in an ``OutputList``.

    Attributes:
        directory: the run's directory.
        entries: the outputs that are on this host.
        signatures: for each of these, the result of `sending.signature` while it had the stored content.
        unsent: the outputs that an earlier job has left on this disk, and that may differ from the stored ones.
        absent: the outputs that were not restored, and stay in the lists.
        removed: as in an ``OutputList``.
        roots, absent_roots: the directories that are searched for outputs, and those that were not restored.
        foreign: the files that processes outside of the job were seen writing.
        secrets: the files in which a secret was found.
        unsure: the files whose times can't show a write that came right after they were read.
        told, notes: the patterns of the files that were named as staying behind, and the number of such notes.
        damaged: the stored chunks that a restore could not use, and that have to be sent again.
        sent: the moment of the last complete list.
    """

    directory: str = ""
    entries: dict[str, OutputEntry] = {}
    signatures: dict[str, str] = {}
    unsent: list[str] = []
    absent: dict[str, OutputEntry] = {}
    roots: list[str] = []
    absent_roots: list[str] = []
    removed: dict[str, OutputEntry] = {}
    foreign: set[str] = set()
    secrets: set[str] = set()
    unsure: set[str] = set()
    sightings: Sightings = msgspec.field(default_factory=Sightings)
    told: set[int] = set()
    notes: int = 0
    damaged: set[str] = set()
    sent: Moment | None = None


class Restored(msgspec.Struct):
    """The result of restoring the outputs on a host. Each rank reads it when it resumes.

    Attributes:
        place: the host's index and the number of hosts for which they were restored.
        limit: the last moment whose files this host has, until the run has trained on from there; None if it has all.
        lists: the lists that a new disk has got, each with the host that has stored it.
        roots: the directories whose files were compared with a list.
        waiting: the directories that the script has not named yet, each with the host whose list has it.
        sizes: the size of each restored file.
        left_out: the files that were not meant to travel or to be restored.
        in_the_way: the outputs whose names other files have.
        not_continued: the outputs whose stored versions were put beside those of this host.
        resumed_at: the moment of the first state that was restored afterwards.
    """

    place: tuple[int, int] | None = None
    limit: Moment | None = None
    lists: list[tuple[int, ListName]] = []
    roots: list[str] = []
    waiting: dict[str, int] = {}
    sizes: dict[str, int] = {}
    left_out: list[str] = []
    in_the_way: list[str] = []
    not_continued: list[str] = []
    resumed_at: Moment | None = None


class Mark(NamedTuple):
    """Says that a process has begun its setup code, or a training loop.

    Attributes:
        at: when it has done so. For a training loop, that is when the script has entered it.
        updated_at: when the loop was recorded. By then, each rank has finished its setup code.
    """

    attempt: int
    trains: bool
    at: float
    updated_at: float = 0.0


def training_periods(marks: Sequence[Mark], *, is_strict: bool = False) -> list[Period]:
    """Returns when code after the setup may have run. With ``is_strict``, no setup code has run in these periods."""
    periods = []
    for attempt in sorted({mark.attempt for mark in marks if mark.trains}):
        own = [mark for mark in marks if mark.attempt == attempt and mark.trains]
        start = min(mark.updated_at if is_strict else mark.at - CLOCK_TICK for mark in own)
        periods.append((start, min((mark.at for mark in marks if mark.attempt > attempt), default=math.inf)))
    return periods


class Ledger:
    """The areas of the job's memory for the outputs of the run that the set of ranks ``number`` trains."""

    def __init__(self, memory: HostMemory, number: int) -> None:
        self.memory = memory
        names = ("held", "restored", "times")
        self._holdings, self._restored, self._times = (memory.area(f"outputs {name} {number}") for name in names)
        self.write_log = WriteLog(memory.area(f"outputs written {number}"))
        self.parcels = KeptParcels(memory, number)

    @property
    def descriptor(self) -> int:
        """The file descriptor of the job's memory."""
        return self._holdings.fd

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps the host's other processes from sending or restoring outputs."""
        with self._holdings.held():
            yield

    def holdings(self, directory: str) -> Holdings:
        """Returns what the host has of the run in ``directory``."""
        found = decoded(self._holdings.read_header(), Holdings)
        return found if found.directory == directory else Holdings(directory)

    def restored(self) -> Restored:
        """Returns the result of the last restore."""
        return decoded(self._restored.read_header(), Restored)

    def keep(self, value: Holdings | Restored) -> None:
        """Replaces the holdings or the result of the restore. Call it within `locked`."""
        (self._holdings if isinstance(value, Holdings) else self._restored).write_header(encoded(value))

    def mark(self, mark: Mark) -> None:
        """Adds a mark of this host."""
        with contextlib.suppress(OSError), self._times.locked():
            self._times.append(b"%d %d %f %f\n" % mark)

    def marks(self) -> list[Mark]:
        """Returns all marks of this host."""
        lines = map(bytes.split, self._times.read_appended(0).splitlines())
        return [Mark(int(attempt), trains == b"1", *map(float, times)) for attempt, trains, *times in lines]
