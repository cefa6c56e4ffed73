"""Types for the fork server's replies: errors, and processes with their file descriptors."""

from __future__ import annotations

import array
import os
import socket
from collections.abc import Sequence

from msgspec import Struct, convert

from seamarkd.agent.keeper.base.requests import Message
from seamarkd.agent.rules.state import ProcessId


class KeeperError(Exception):
    """A fork server refused a request or could not carry it out.

    Attributes:
        code: the fork server's reason, or "timeout", "closed", "spawn" or "killed".
    """

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


def was_killed(error: Exception) -> bool:
    """Whether a fork server was killed while it started, so that another try may succeed."""
    return isinstance(error, KeeperError) and error.code == "killed"


class Ready(Struct, frozen=True):
    """A fork server's answer to hello.

    Attributes:
        modules: the modules that it has imported, and how many seconds each import took.
        forks: whether workers are forked; otherwise they are started by exec, and ``reason`` says why.
        culprit: the module that made forking unsafe.
        release: the release of the Seamark that its workers import; empty if their interpreter has none.
        not_copied: why the job has no copy of that Seamark; empty if it has one.
    """

    pid: int
    start_time: int
    modules: list[tuple[str, float]]
    forks: bool
    culprit: str | None
    reason: str | None
    release: str
    not_copied: str


class ProcessInfo(Struct, frozen=True):
    """A process that a fork server has started.

    Attributes:
        kind: "worker" or "store".
        start_time: as in ``ProcessId``.
        forked: whether it was forked; if not, ``why_exec`` says why.
        forked_at: ``time.monotonic()`` just before the fork. For a standby process: just before it got its task.
        fork_seconds: how long the fork server was busy with the fork.
        port: the port of a store.
        status: None while the process lives; then its exit code, or minus the number of the signal that ended it.
        core: whether it left a core dump.
        at: ``time.monotonic()`` when the fork server saw its end.
        discarded: whether the job's rank assignment had dropped this worker.
        mark: the mark of all processes that it starts (``keeper.marks``); 0: none.
        exit_timeout: seconds for which its destructors may stall.
        hung: why the fork server has killed it after the end of its script. ``status`` is then that of the script.
        unfinished: some of the files that it had open for writing then.
    """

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
    status: int | None
    core: bool
    at: float | None
    discarded: bool = False
    mark: int = 0
    exit_timeout: float = 0.0
    hung: str = ""
    unfinished: tuple[str, ...] = ()

    @property
    def id(self) -> ProcessId:
        """The PID and start time, which identify the process even after its PID is reused."""
        return ProcessId(self.pid, self.start_time)


class ProcessHandle(Struct, frozen=True):
    """A process and its descriptors, which the caller closes. They are -1 if the process has ended."""

    process: ProcessInfo
    pidfd: int
    page: int

    def close(self) -> None:
        """Closes both descriptors."""
        close_all([fd for fd in (self.pidfd, self.page) if fd >= 0])


class Packet(Struct, frozen=True):
    """A message and the descriptors that came with it."""

    message: Message
    fds: tuple[int, ...]


def descriptors(ancillary: list[tuple[int, int, bytes]]) -> tuple[int, ...]:
    """The descriptors in the ancillary data of a packet."""
    fds = array.array("i")
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(data[: len(data) - len(data) % fds.itemsize])
    return tuple(fds)


def close_all(fds: Sequence[int]) -> None:
    """Closes these descriptors."""
    for fd in fds:
        os.close(fd)


def handle_of(packet: Packet) -> ProcessHandle:
    """The process that a packet describes, with its descriptors.

    Raises:
        KeeperError: the process lives, and its descriptors are missing.
    """
    process = convert(packet.message, ProcessInfo)
    if len(packet.fds) == 2:
        return ProcessHandle(process, *packet.fds)
    close_all(packet.fds)
    if process.status is None:
        sentence = "a process came without its file descriptors: raise the limit of open files (ulimit -n)"
        raise KeeperError("system", sentence)
    return ProcessHandle(process, -1, -1)
