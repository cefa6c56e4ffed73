"""The standby processes: one process for each rank, forked in advance, which waits to replace that rank's worker.

A standby process has already dropped the fork server's state. While it waits on a socket for what it has to run, it
imports what the worker has imported (`import_ahead`). If a rank has no standby process that is ready, the fork server
forks. On a warm node, they wait for workers that may come, and import what a worker on another node has.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import socket
import struct
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from ..base.log import log_line
from ..base.processes import kill_group, show_command_line
from ..children.child_process import ChildSpec, ForkedChild, fork
from ..children.worker import Worker
from ..imports.first_import import rehearse_import
from ..imports.import_log import BLANK, IMPORTING, WARM, ImportLog, Step
from ..imports.preload import index_for_patches
from .import_ahead import ImportsAhead, memory_limit

# How long the keeper may wait for a standby process, while it serves nothing else.
HAND_OVER_SECONDS = 1.0
LENGTH = struct.Struct("=Q")
TAKEN = b"\1"


@dataclass
class StandbyProcess:
    """The fork server's handle to a standby process. It is dropped on reaping, so its PID is never stale."""

    pid: int
    sock: socket.socket
    log: ImportLog

    def hand_over(self, spec: ChildSpec) -> bool:
        """Tell the standby process what to run. Returns whether it has confirmed that; otherwise it is killed.

        Without a confirmation it may be dead: sending also succeeds to a process that is being killed.
        """
        fds = [spec.log, spec.page, *([] if spec.gate is None else [spec.gate])]
        pickled = pickle.dumps(spec)
        with contextlib.suppress(OSError):
            socket.send_fds(self.sock, [LENGTH.pack(len(pickled))], fds)
            if self.log.status != IMPORTING:
                self.sock.sendall(pickled)
                if self.sock.recv(1) == TAKEN:
                    self.sock.close()
                    return True
        self.end()
        return False

    def end(self) -> None:
        kill_group(self.pid, signal.SIGKILL)
        self.sock.close()


@dataclass(eq=False)
class Rank:
    """The newest worker of a slot, and its standby process."""

    pid: int
    """The worker's PID, or 0 for a worker that is only expected on a warm spare node."""
    spec: ChildSpec
    log: ImportLog
    standby: StandbyProcess | None = None


class StandbyPool:
    """The standby processes of one fork server.

    Args:
        import_ahead: whether they may import modules.
    """

    def __init__(self, *, import_ahead: bool) -> None:
        self._import_ahead = import_ahead
        self._ranks: dict[str, Rank] = {}
        self._refused: set[str] = set()

    def pids(self) -> set[int]:
        return {rank.standby.pid for rank in self._ranks.values() if rank.standby is not None}

    def start(self, slot: str, spec: ChildSpec, living: Collection[int]) -> int:
        """Start a worker in a standby process, or fork if none is ready. Returns the PID, or 0 in the child.

        Args:
            slot, spec: the new worker.
            living: the process ids of the living workers.
        """
        self._arrive(slot, spec)
        standby = self._take(slot)
        if standby is not None and standby.hand_over(spec):
            pid, log = standby.pid, standby.log
        else:
            log = ImportLog()
            if (pid := fork()) == 0:
                self._record_in(log, spec)
                return 0
        if slot not in self._ranks:
            # A rank has moved to this node, perhaps for one that has left. So standby processes don't pile up.
            left = next((name for name, rank in self._ranks.items() if rank.pid and rank.pid not in living), None)
            if left is not None and (unused := self._ranks.pop(left).standby) is not None:
                unused.end()
        self._ranks[slot] = Rank(pid, spec, log)
        return pid

    def expect(self, workers: Iterable[tuple[ChildSpec, ImportLog]]) -> None:
        """From now on, keep a standby process for each of these workers, which makes the imports of its log."""
        if not any(rank.pid for rank in self._ranks.values()):
            self.end()
            for spec, log in workers:
                imports = log if self._import_ahead and memory_limit(spec.env) else ImportLog()
                self._ranks[_expected(spec)] = Rank(0, spec, imports)

    def are_ready(self) -> bool:
        """Whether all standby processes of expected workers have made their imports."""
        standbys = (rank.standby for rank in self._ranks.values() if not rank.pid)
        return all(standby is None or standby.log.status == WARM for standby in standbys)

    def imports(self) -> tuple[list[str], list[Step]] | None:
        """The arguments of one of the workers, and what it has imported; None while it is importing."""
        for rank in reversed(self._ranks.values()):
            if rank.pid and isinstance(rank.spec.task, Worker):
                return None if rank.log.status == IMPORTING else (rank.spec.task.argv, rank.log.all_steps())
        return [], []

    def fork_missing(self) -> ForkedChild | None:
        """Fork a standby process for each rank that has none. In such a standby process, returns a `ForkedChild`."""
        # If the system is out of processes, memory or descriptors, the next start takes longer, and nothing else.
        with contextlib.suppress(OSError):
            for rank in self._ranks.values():
                if rank.standby is None and (forked := self._fork(rank)) is not None:
                    return forked
        return None

    def reaped(self, pid: int) -> bool:
        """Handle a child's exit. Returns whether it was a standby that died during an import and must be replaced."""
        for rank in self._ranks.values():
            if (standby := rank.standby) is not None and standby.pid == pid:
                rank.standby = None
                standby.sock.close()
                if standby.log.status == IMPORTING:
                    module, reason = standby.log.last_import()
                    if module not in self._refused:
                        log_line(f"spares stop before they import {module}: {reason or 'a spare has died of it'}")
                    self._refused.add(module)
                    return True
        return False

    def end(self) -> None:
        for rank in self._ranks.values():
            if rank.standby is not None:
                rank.standby.end()
        self._ranks.clear()

    def close(self) -> None:
        """Close the fork server's descriptors and logs in a forked child."""
        for rank in self._ranks.values():
            if rank.standby is not None:
                rank.standby.sock.close()
        self._ranks.clear()

    def _arrive(self, slot: str, spec: ChildSpec) -> None:
        """Assign the standby process of an expected worker to `slot` when that worker starts on this node."""
        if slot not in self._ranks and _expected(spec) in self._ranks:
            self._ranks[slot] = self._ranks.pop(_expected(spec))
            # Later standby processes know their rank, so they may get further.
            self._refused.clear()

    def _take(self, slot: str) -> StandbyProcess | None:
        """The standby process of this slot, or else one that has imported nothing."""
        own = [self._ranks[slot]] if slot in self._ranks else []
        for rank in (*own, *self._ranks.values()):
            if rank.standby is not None and (rank in own or rank.standby.log.status == BLANK):
                standby, rank.standby = rank.standby, None
                return standby
        return None

    def _record_in(self, log: ImportLog, spec: ChildSpec) -> ChildSpec:
        """In a child: have the worker's imports recorded, unless that is turned off."""
        if self._import_ahead and memory_limit(spec.env) and isinstance(spec.task, Worker):
            spec.task.import_log = log
        return spec

    def _fork(self, rank: Rank) -> ForkedChild | None:
        log = ImportLog()
        keeper_end, standby_end = socket.socketpair()
        try:
            pid = fork()
        except OSError:
            keeper_end.close()
            standby_end.close()
            raise
        if pid == 0:
            keeper_end.close()
            ahead = ImportsAhead(standby_end, rank.spec, rank.log, log, self._refused, foreign=not rank.pid)
            return ForkedChild(lambda: self._record_in(log, stand_by(standby_end, ahead)))
        standby_end.close()
        keeper_end.settimeout(HAND_OVER_SECONDS)
        rank.standby = StandbyProcess(pid, keeper_end, log)
        return None


def _expected(spec: ChildSpec) -> str:
    """Return the pool key of an expected worker, which is based on its local rank.

    The local rank is computed from RANK, because LOCAL_RANK is always 0 with `--virtual-local-rank`.
    """
    with contextlib.suppress(KeyError, ValueError, ZeroDivisionError):
        return f"\0{int(spec.env['RANK']) % int(spec.env['LOCAL_WORLD_SIZE'])}"
    return "\0"


def stand_by(sock: socket.socket, ahead: ImportsAhead) -> ChildSpec:
    """Wait for what the standby process has to run. The process ends if the fork server closes the socket."""
    show_command_line(["seamark-spare"])
    rehearse_import()
    # This touches each module, so that the worker's first patch causes no page faults.
    index_for_patches()
    ahead.run()
    head, fds, _, _ = socket.recv_fds(sock, LENGTH.size, 3, socket.MSG_CMSG_CLOEXEC)
    if len(head) < LENGTH.size:
        os._exit(0)
    with sock.makefile("rb") as file:
        (length,) = LENGTH.unpack(head)
        pickled = file.read(length)
    spec = ahead.finish(pickle.loads(pickled)) if len(pickled) == length else None
    if spec is None:
        # The kernel would close it only after it has freed the memory.
        sock.close()
        os._exit(0)
    sock.sendall(TAKEN)
    sock.close()
    log, page, *gate = fds
    return replace(spec, log=log, page=page, gate=gate[0] if gate else None)
