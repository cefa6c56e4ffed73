"""Monitors ranks started by a launcher inside a worker. They register their progress pages in the worker's page.

The rest of the job sees these ranks as one member, which reports the steps of its lowest rank, hangs if all ranks hang,
and fails when any rank fails. The agent does not wait for the launcher, which may wait a long time for the other ranks
or exit with code 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from typing import NamedTuple

from seamark._base.environment import STARTUP_DIRECTORY, WORKER
from seamark._base.marks import mark_on, marked, shell_mark
from seamark._base.shortening import shortened
from seamark._base.system_calls import pidfd_open, pidfd_send_signal
from seamark._protocol.messages import Stall
from seamark._worker.activity.progress import ListedRank, ProgressPage
from seamarkd.agent.actions.worker_watch import Hang, WorkerWatch
from seamarkd.agent.host.open_checkpoints import being_written
from seamarkd.agent.host.processes import exit_status
from seamarkd.common.worker_exits import UNKNOWN_STATUS

LONGEST_COMMAND = 200


class Rank(NamedTuple):
    """A rank started by a launcher. Its progress page remains readable after it exits."""

    listed: ListedRank
    pidfd: int
    watch: WorkerWatch


class LaunchedRanks:
    """Monitors the ranks that a launcher has started under one worker.

    Args:
        pid, pidfd, page: the worker's process and progress page. The caller closes the descriptors.
        is_ending: whether the worker was asked to end. Then its ranks save, and one may be done before the others.

    Attributes:
        failure: the first rank that has failed, and its exit status.
        is_interrupted: whether the job is stopped by Ctrl-C, which the launcher handles by itself.
    """

    def __init__(self, pid: int, pidfd: int, page: ProgressPage, is_ending: Callable[[], bool]) -> None:
        self._pid, self._pidfd, self._page, self._is_ending = pid, pidfd, page, is_ending
        self._loop = asyncio.get_running_loop()
        self._ranks: dict[ListedRank, Rank] = {}
        self._ended: set[ListedRank] = set()
        self._had_ranks = False
        self.failure: tuple[ListedRank, int] | None = None
        self.is_interrupted = False

    @property
    def page(self) -> ProgressPage:
        """The progress page that represents the worker: its own if in use, otherwise the lowest launched rank's."""
        self.follow_list()
        if self._page.attached or not self._ranks:
            return self._page
        return min(self._ranks.values(), key=lambda rank: rank.listed.rank).watch.page

    def living(self) -> list[Rank]:
        """Returns the launched ranks that are still running, sorted by rank."""
        self.follow_list()
        found = (rank for rank in self._ranks.values() if rank.listed not in self._ended)
        return sorted(found, key=lambda rank: rank.listed.rank)

    def are_interrupted(self) -> bool | None:
        """Whether the launched ranks of an exited worker left their run unfinished; None if it launched none."""
        self.follow_list()
        is_in_loop = any(rank.watch.page.in_plain_loop for rank in self._ranks.values())
        return bool(self.failure or is_in_loop) if self._had_ranks else None

    def stalls(self) -> list[Stall]:
        """Describes all living ranks as of the last `look`, if one of them is stalled. Otherwise the list is empty."""
        found = {rank.listed.rank: rank.watch.stall(rank.listed.rank) for rank in self.living()}
        return [stall or Stall(rank) for rank, stall in found.items()] if any(found.values()) else []

    def look(self, now: float, stopped_timeout: float) -> Hang | None:
        """Returns a ``Hang`` if a launched rank has exceeded a timeout of its own. Call this a few times per second."""
        for rank in self.living():
            hang = rank.watch.look(now, -1, stopped_timeout)
            if hang is not None:
                text = f"rank {rank.listed.rank}: {hang.verdict.text}"
                return hang._replace(verdict=hang.verdict._replace(text=text))
        return None

    def close(self) -> None:
        """Stops monitoring the launched ranks and closes their file descriptors."""
        for listed in list(self._ranks):
            self._forget(listed)

    def follow_list(self) -> None:
        """Updates the set of monitored ranks to match the list in the worker's progress page."""
        listed = self._page.launched
        self._had_ranks = self._had_ranks or bool(listed)
        for old in self._ranks.keys() - listed:
            self._forget(old)
        for new in set(listed) - self._ranks.keys() - self._ended:
            try:
                self._ranks[new] = self._watch(new)
            except (OSError, ValueError):
                self._ended.add(new)

    def _watch(self, listed: ListedRank) -> Rank:
        with contextlib.ExitStack() as on_error:
            on_error.callback(os.close, pidfd := pidfd_open(listed.pid))
            # Checked after the pidfd was opened, which from then on can't stand for a later process of this number.
            if mark_on(listed.pid) != mark_on(self._pid):
                raise ValueError("the process is not a descendant of the worker")
            with open(f"/proc/{listed.pid}/fd/{listed.page}", "rb", buffering=0) as file:
                watch = WorkerWatch(listed.pid, pidfd, ProgressPage(file.fileno()), lambda *_: None)
            on_error.pop_all()
        self._loop.add_reader(pidfd, self._rank_ended, listed)
        return Rank(listed, pidfd, watch)

    def _forget(self, listed: ListedRank) -> None:
        rank = self._ranks.pop(listed)
        self._loop.remove_reader(rank.pidfd)
        os.close(rank.pidfd)
        rank.watch.close()

    def _rank_ended(self, listed: ListedRank) -> None:
        rank = self._ranks[listed]
        self._loop.remove_reader(rank.pidfd)
        self._ended.add(listed)
        status = exit_status(listed.pid, rank.pidfd)
        # Before Linux 6.15, the status is lost once the launcher has read it.
        has_failed = rank.watch.page.in_plain_loop if status == UNKNOWN_STATUS else status != 0
        if has_failed and listed in self._page.launched and self.failure is None:
            self.failure = listed, status
        if self.failure and not self._is_ending():
            # The snapshots are in the host's memory, and a launcher would give the other ranks many seconds.
            living = [other.pidfd for other in self.living() if not being_written([other.listed.pid])]
            # The stop of the job ends a rank that writes a checkpoint.
            for pidfd in (self._pidfd, *living):
                _send(pidfd, signal.SIGKILL)
        elif self.failure and not self.living() and not self.is_interrupted:
            _send(self._pidfd, signal.SIGTERM)


def unreached_program(page: ProgressPage) -> str:
    """Returns the command line of a worker's program that uses torch without the auto-resume hook, or ""."""
    worker = page.identity
    marks = (worker.mark, shell_mark(worker.door, worker.job)) if worker else ()
    for pid in (pid for pid, mark in marked().items() if mark in marks):
        with contextlib.suppress(OSError):
            words = _read(pid, "cmdline").split(b"\0")
            is_isolated = b"-I" in words[1:2] or b"-E" in words[1:2]
            environ = _read(pid, "environ")
            has_hook = os.fsencode(STARTUP_DIRECTORY) in environ and not is_isolated
            # A process that sets its title overwrites its variables, and then nothing is known.
            if not has_hook and f"{WORKER}=".encode() in environ and b"/libtorch_python" in _read(pid, "maps"):
                return shortened(" ".join(map(os.fsdecode, words)).strip(), LONGEST_COMMAND)
    return ""


def _read(pid: int, name: str) -> bytes:
    with open(f"/proc/{pid}/{name}", "rb") as file:
        return file.read()


def _send(pidfd: int, number: int) -> None:
    with contextlib.suppress(OSError):
        pidfd_send_signal(pidfd, number)
