"""The fork server's records of the processes that it started, and access to their progress pages."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field

from ..shared import marks, system_calls
from .processes import lives
from .requests import Message, Refused, process_key

# The layout of the page, as in seamark._worker.activity.progress. The positions are in bytes.
PROGRESS_FD = "SEAMARK_PROGRESS_FD"
PROGRESS_DISCARDED = 8 * 13
PROGRESS_IDENTITY = 8 * 160
PROGRESS_LAUNCHED, MOST_LAUNCHED, PID_SHIFT = 8 * 400, 64, 42
PROGRESS_STATUS = 8 * 507
PROGRESS_NAME = "seamark-progress"
PROGRESS_BYTES = 4096
STATUS_OFFSET = 256
"""Added to an exit status in the page, where 0 means that the script still runs."""


@dataclass
class Record:
    """One process, until its exit is acknowledged. The agent gets all fields but the descriptors."""

    slot: str
    incarnation: str
    kind: str
    pid: int
    start_time: int
    forked: bool
    forked_at: float
    fork_seconds: float
    why_exec: str | None
    port: int | None
    pidfd: int
    page: int
    mark: int = 0
    gate: int | None = None
    status: int | None = None
    core: bool = False
    at: float | None = None
    discarded: bool = False
    exit_timeout: float = 0.0
    hung: str = ""
    unfinished: list[str] = field(default_factory=list)

    def describe(self) -> Message:
        return {name: value for name, value in vars(self).items() if name not in ("pidfd", "page", "gate")}

    def ended(self, status: int, at: float, *, core: bool = False) -> None:
        """Record the exit of the process. `status` is the exit code, or the negated signal number."""
        self.status, self.core = status, core
        self.at = at
        # Copied from the page, which a later agent doesn't get.
        self.discarded = says_discarded(self.page)

    def launched_ranks(self) -> list[int]:
        """The process ids of the living ranks that a launcher below this worker has started."""
        words = struct.unpack(f"={MOST_LAUNCHED}Q", os.pread(self.page, 8 * MOST_LAUNCHED, PROGRESS_LAUNCHED))
        pids = (word >> PID_SHIFT for word in words if word)
        return [pid for pid in pids if self.mark and marks.mark_on(pid) == self.mark and lives(pid)]

    def open_gate(self) -> None:
        """Release a worker that is blocked on its gate pipe."""
        if self.gate is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self.gate, b"1")
            os.close(self.gate)
            self.gate = None

    def close(self) -> None:
        os.close(self.pidfd)
        os.close(self.page)
        if self.gate is not None:
            os.close(self.gate)


class Records:
    """All living processes, and those whose exit is not acknowledged."""

    def __init__(self) -> None:
        self._all: dict[tuple[str, str], Record] = {}
        self.living: dict[int, Record] = {}
        """The records of running processes, by PID."""

    def __iter__(self) -> Iterator[Record]:
        return iter(self._all.values())

    def __len__(self) -> int:
        return len(self._all)

    def get(self, key: tuple[str, str]) -> Record | None:
        return self._all.get(key)

    def add(self, record: Record) -> None:
        self._all[record.slot, record.incarnation] = self.living[record.pid] = record

    def of(self, request: Message) -> Record:
        """The record of the process that a request names."""
        slot, incarnation = process_key(request)
        record = self._all.get((slot, incarnation))
        if record is None:
            sentence = f"no process of slot {slot[:80]} and incarnation {incarnation[:80]} is known here"
            raise Refused("unknown_process", sentence)
        return record

    def forget(self, record: Record) -> None:
        if record.status is None:
            sentence = f"{record.slot} (pid {record.pid}) is alive: there is no exit to acknowledge"
            raise Refused("alive", sentence)
        del self._all[record.slot, record.incarnation]
        record.close()

    def stores(self) -> set[int]:
        """The process ids of living stores."""
        return {pid for pid, record in self.living.items() if record.kind == "store"}

    def launched_ranks(self) -> dict[int, list[int]]:
        """Maps the pid of each running worker that has launched ranks to the pids of those ranks."""
        return {pid: ranks for pid, record in self.living.items() if (ranks := record.launched_ranks())}

    def workers(self) -> set[int]:
        """The process ids of living workers."""
        return self.living.keys() - self.stores()


def blank_page() -> int:
    return system_calls.sealed_memfd(PROGRESS_NAME, PROGRESS_BYTES)


def says_discarded(page: int) -> bool:
    """Whether the worker has written that the job's rank assignment dropped it."""
    return any(os.pread(page, 8, PROGRESS_DISCARDED))


def write_status(page: int, status: int) -> None:
    """Write the status with which the worker is going to end."""
    os.pwrite(page, struct.pack("=Q", status + STATUS_OFFSET), PROGRESS_STATUS)


def read_status(page: int) -> int | None:
    """Read a worker's exit status from its page; None until its script, threads and `atexit` functions finish."""
    (word,) = struct.unpack("=Q", os.pread(page, 8, PROGRESS_STATUS))
    return word - STATUS_OFFSET if word else None


def write_identity(page: int, names: tuple[str, str, str, str], pid: int, start_time: int, mark: int) -> None:
    """Write into the page which worker it belongs to. An agent that has lost its files finds the worker by it.

    Args:
        page: the page's descriptor.
        names: the agent's address, the job, the member and the incarnation.
        pid, start_time, mark: those of the worker's process.
    """
    text = "\0".join(names).encode(errors="surrogateescape")
    head = struct.pack("=4Q", pid, start_time, mark, len(text))
    # Any socket path and job name fit. Longer names are left out: cut off, they could be those of another worker.
    if PROGRESS_IDENTITY + len(head) + len(text) <= PROGRESS_LAUNCHED:
        os.pwrite(page, head + text, PROGRESS_IDENTITY)
