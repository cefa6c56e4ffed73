"""Where a script's state is saved, and what a new process has to know before it can read that state.

That is which loops have trained, and which logs and directories the script has made. The host's memory and the disk
both have it. This module imports no torch.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from seamark._base import files
from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR, LOOPS_DIRECTORY
from seamark._worker import launched
from seamark._worker.host_memory import Area
from seamark._worker.notices import report_found

DIRECTORY = "_seamark"
KEY = "seamark/own loops"


class IndexEntry(msgspec.Struct):
    """That of one rank. It is a stored format.

    Attributes:
        trainings: in their order, the site of each one's outermost loop, and how often that had run before.
        logs: the text files that were opened with "w", and written to during a training.
        directories: those that the script has made before its first training.
        removed: the last files and directories that it has removed since.
        seed: the text from which the first job has derived the seeds of its ranks.
        first_save: the time at which the script has saved its first own checkpoint after an update; 0 before that.
    """

    trainings: list[tuple[str, int]] = []
    logs: list[str] = []
    directories: list[str] = []
    removed: list[str] = []
    seed: str = ""
    first_save: float = 0.0


class Index:
    """That of this process.

    Attributes:
        directory: has one directory for each training.
        earlier: what was known when this process began.
        own: that, and what has come since.
    """

    def __init__(self) -> None:
        self.directory, self.earlier, self.own = "", IndexEntry(), IndexEntry()
        self.is_used = False
        self._store: Any = None
        self._name, self._command = "", 0
        self._place: tuple[bool, int, int] | None = None
        """For whom it was read: whether that is below a launcher, the number of its set of ranks, and its rank."""

    def open(self, command: Sequence[str]) -> None:
        """Call it before the script, which may change its arguments and its working directory."""
        # Many experiments run in one directory, and each has to find its own state.
        self._command, self._place = launched.checksum_of(command), None
        name = os.path.join(os.environ.get(CHECKPOINT_DIR, ""), f"{DIRECTORY}-{self._command:08x}")
        if not launched.is_below_launcher() or LOOPS_DIRECTORY not in os.environ:
            # What the user has typed counts, because a shell script may give its ranks other arguments each time.
            os.environ[LOOPS_DIRECTORY] = os.path.abspath(name)
        self._name = os.environ[LOOPS_DIRECTORY]
        self.find_place()

    def find_place(self) -> None:
        """Reads it. A process below a launcher does so again when it has a process group, and with that a rank."""
        place = is_launched, number, _ = launched.is_below_launcher(), launched.set_number(), launched.own_rank()
        if not self.is_used and self._place != place:
            self._place = place
            ending = f"-{number}" + f"-{self._command:08x}" * (number > 1)
            self.directory = self._name + ending * is_launched
            self.earlier, self.own = (self._read(), self._read()) if number else (IndexEntry(), IndexEntry())

    def first_seed(self) -> str:
        """The seed of the job that has begun the saved training; empty if there is none."""
        # Most ranks have no file of their own. The directory of the ranks below a launcher ends with their number.
        for directory in () if self.earlier.seed else (self._name, f"{self._name}-1"):
            with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeError):
                return msgspec.json.decode(Path(directory, "rank-0.json").read_bytes(), type=IndexEntry).seed
        return self.earlier.seed

    def directory_of(self, number: int) -> str:
        """That of a training, counted from 0."""
        return os.path.join(self.directory, f"loop-{number + 1}")

    def offer(self, store: Any, ranks: int) -> None:
        """Tells the ranks of a new process group what this one knows. A new host knows nothing."""
        self.find_place()
        if self.own.trainings:
            store.set(KEY, msgspec.json.encode((self.directory, self.own.trainings)))
        if store.add(f"{KEY}/ranks", 1) == ranks:
            store.set(f"{KEY}/complete", "")
        self._store = store

    def agree(self) -> None:
        """Takes over what the ranks have offered, so that all stop at the same loops."""
        if store := self._store:
            self._store = None
            store.wait([f"{KEY}/complete"])
            if store.check([KEY]):
                self.directory, known = msgspec.json.decode(store.get(KEY), type=tuple[str, list[tuple[str, int]]])
                self.earlier.trainings, self.own.trainings = known, list(known)

    def write(self) -> None:
        """Keeps `own`. If the disk or the memory is full, the saves and the snapshots report it."""
        self.own.seed = os.environ.get(AUTO_RESUME, "")
        data = msgspec.json.encode(self.own)
        with contextlib.suppress(OSError):
            if area := self._area():
                area.write_header(data)
        # The first rank of a host stands for those that have nothing of their own.
        if self.own.logs or os.environ.get("LOCAL_RANK", "0") == "0":
            with contextlib.suppress(OSError):
                os.makedirs(self.directory, exist_ok=True)
                files.write(self._file(), data, sync="content")

    def remove_at_exit(self) -> None:
        """Call it when the script has ended well. The same command then trains from the start, as without Seamark."""
        atexit.register(lambda pid: self.remove() if os.getpid() == pid else None, os.getpid())

    def remove(self) -> None:
        """The same at once."""
        if (self.is_used or self.own.first_save) and os.environ.get("LOCAL_RANK", "0") == "0":
            shutil.rmtree(self.directory, ignore_errors=True)
            for number in range(len(self.own.trainings)):
                report_found(Path(self.directory_of(number)), None)

    def _read(self) -> IndexEntry:
        """A file that is missing or damaged is noticed when the first training finds a state."""
        with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeError):
            if header := (area := self._area()) and area.read_header():
                return msgspec.json.decode(header, type=IndexEntry)
            if self._file().exists():
                return msgspec.json.decode(self._file().read_bytes(), type=IndexEntry)
        return IndexEntry()

    def _area(self) -> Area | None:
        memory = launched.rank_memory()
        return memory.area(f"own loops {self._rank}") if memory else None

    def _file(self) -> Path:
        return Path(self.directory, f"rank-{self._rank}.json")

    @property
    def _rank(self) -> int:
        return self._place[2] if self._place else 0


INDEX = Index()
