"""Decides which processes to terminate before a worker runs and during a stop. The caller sends the signals.

A worker that ended may have left processes: helpers, data loaders, children in sessions of their own. Before another
worker runs, two kinds of them are ended:

- all that earlier workers of the same slot left;
- all that failed or killed workers of other slots left: after a restart of all workers, ranks can have other slots.

In the fork server, a slot is the name of a member of the job. Background processes of a worker that ended with 0 keep
running until its slot is filled again, as under torchrun.

The process of a logger, such as W&B, holds points that no resume logs again. It gets a bounded time to write them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP, SIGTERM
from types import MappingProxyType
from typing import NamedTuple

from ..base.processes import Signal
from ..base.records import Record
from ..shared import marks

# Before a worker runs. The time between SIGTERM and SIGKILL is for processes that clean up, such as multiprocessing's
# resource tracker.
LEFTOVER_GRACE_SECONDS = 1.0
LEFTOVER_CHECK_SECONDS = 0.02
# After SIGKILL. Then the worker runs beside processes that can't be killed (uninterruptible sleep, another user's). The
# other ranks wait 30 s for the worker. With a GPU it waits longer, because it needs their memory (`slow_exits`).
LEFTOVER_GIVE_UP_SECONDS = 20.0

# At a stop: the pause between two checks before and after the grace period, and how long after it to go on trying to
# kill (uninterruptible sleep).
STOP_CHECK_SECONDS = 0.2
STOP_KILL_SECONDS = 0.02
STOP_GIVE_UP_SECONDS = 10.0

NONE: Mapping[int, list[int]] = MappingProxyType({})


class WaitingWorkers:
    """Workers that have been created but are still held at their gate, identified by their process mark."""

    def __init__(self) -> None:
        self.blocked = False
        """Whether earlier workers may have left processes."""
        self._waiting: dict[int, Record] = {}
        self._released: set[int] = set()
        self._failed: set[int] = set()
        self._asked: set[int] = set()
        """Process ids that were sent SIGTERM."""
        self._kill_at = 0.0

    def add(self, record: Record, now: float, *, released: bool) -> None:
        self._waiting[record.mark] = record
        if released:
            self._released.add(record.mark)
        self.blocked = True
        self._kill_at = now + LEFTOVER_GRACE_SECONDS

    def postpone(self, now: float) -> None:
        """Restart the grace period for leftover processes, because an earlier worker is still exiting."""
        self._kill_at = now + LEFTOVER_GRACE_SECONDS

    def release(self, record: Record) -> None:
        """Record that the agent has released this worker."""
        self._released.add(record.mark)

    def failed(self, record: Record) -> None:
        """Record that a worker was killed or exited with a nonzero code, so that its leftovers are terminated."""
        self._waiting.pop(record.mark, None)
        self._failed.add(record.mark)

    def replaces(self, record: Record) -> bool:
        """Whether another worker waits for the slot of this one."""
        return record.mark not in self._waiting and marks.slot_of(record.mark) in map(marks.slot_of, self._waiting)

    def leftovers(self, marked: Mapping[int, int], healthy: Set[int]) -> list[int]:
        """The processes that have to be gone before the waiting workers run.

        Args:
            marked: all marked processes: pid → mark.
            healthy: the marks of replaced workers that live and were not killed. They keep their processes.
        """
        slots = set(map(marks.slot_of, self._waiting))
        spared = healthy | self._waiting.keys()
        return [
            pid
            for pid, mark in marked.items()
            if mark in self._failed or (marks.slot_of(mark) in slots and mark not in spared)
        ]

    def signals(
        self, now: float, leftovers: Collection[int], time_to_finish: Callable[[int], float] = lambda _: 0.0
    ) -> list[Signal]:
        """Return the signals due for leftover processes: SIGTERM first, and SIGKILL after the grace period.

        ``time_to_finish`` returns the grace period of a process that needs a longer one, as a logger does.
        """
        if now >= self._kill_at:
            waited = now - self._kill_at + LEFTOVER_GRACE_SECONDS
            return [Signal(pid, SIGKILL) for pid in leftovers if waited >= time_to_finish(pid)]
        new = [pid for pid in leftovers if pid not in self._asked]
        self._asked.update(new)
        # A stopped process handles SIGTERM only once it continues.
        return [Signal(pid, number) for pid in new for number in (SIGTERM, SIGCONT)]

    def unblock(self, now: float, leftovers: Collection[int]) -> bool:
        """Let the workers run if nothing is left, or the time is up. Returns whether they may run."""
        if not leftovers or now >= self._kill_at + LEFTOVER_GIVE_UP_SECONDS:
            self.blocked = False
            self._failed.clear()
            self._asked.clear()
        return not self.blocked

    def take_ready(self) -> list[Record]:
        """Remove and return the workers that may run now."""
        if self.blocked:
            return []
        ready = [mark for mark in self._waiting if mark in self._released]
        self._released.clear()
        return [self._waiting.pop(mark) for mark in ready]


class Alive(NamedTuple):
    """The fork server's running descendants.

    Attributes:
        workers, stores: PIDs of the workers and TCPStore servers.
        all: every live process: pid → process group. None if there is none, and no zombie either.
        has_launched_ranks: whether a worker has a launcher whose ranks are running.
        cleaners: multiprocessing's resource trackers, which remove the semaphores of killed processes and exit.
        loggers: the processes of loggers: pid → parent.
        shells: the process groups of a command's shell.
    """

    workers: Set[int]
    stores: Set[int]
    all: Mapping[int, int] | None
    has_launched_ranks: bool = False
    cleaners: Set[int] = frozenset()
    loggers: Mapping[int, int] = MappingProxyType({})
    shells: Set[int] = frozenset()

    def pids(self, *, stores: bool) -> list[int]:
        """All live processes, with or without the stores."""
        return sorted(pid for pid in self.all or () if stores or pid not in self.stores)


@dataclass
class Stop:
    """A stop in progress. If it is not final, the stores and the fork server keep running."""

    deadline: float
    final: bool
    asked: set[int] = field(default_factory=set)
    """Process ids that were sent SIGTERM."""
    hasty: bool = False
    """Whether the stop is urgent. If so, failed workers are killed in their destructors unless they have work left."""
    logger_timeout: float = 0.0
    """The seconds beyond the deadline in which loggers may finish. With 0, they end like other processes."""
    _frozen: set[int] = field(default_factory=set)
    """PIDs of the processes that were sent SIGSTOP in place of SIGKILL, until their loggers have finished."""
    _launchers: set[int] = field(default_factory=set)
    """PIDs of launcher workers, which receive SIGTERM only after their ranks have exited."""
    _interrupted: set[int] = field(default_factory=set)
    """PIDs of the processes that may be handling Ctrl-C. No process gets SIGTERM while one of them lives."""

    def hasten(self, deadline: float, final: bool) -> None:
        """Apply another request to stop: the earlier deadline counts, and one final request makes the stop final."""
        self.deadline = min(self.deadline, deadline)
        self.final = self.final or final

    def pause(self, now: float) -> float:
        """Seconds until the next check."""
        left = self.deadline - now
        return min(left, STOP_CHECK_SECONDS) if left > 0 else STOP_KILL_SECONDS

    def over(self, now: float, alive: Alive) -> bool:
        """Whether the stop is finished: all processes have exited, or the time for killing the rest has run out."""
        ended = alive.all is None or not (self.final or alive.workers or alive.pids(stores=False))
        return ended or now >= self.deadline + STOP_GIVE_UP_SECONDS

    def first_signals(self, workers: Iterable[int], launched: Mapping[int, list[int]] = NONE) -> list[Signal]:
        """Return the signals that begin a stop. The rest of a worker's process group gets SIGTERM after it exits.

        If DataLoader workers exited first, the run would fail before it has saved. A launcher might kill them, or might
        not forward the signal. So the ranks in ``launched`` get SIGTERM instead of their launcher.
        """
        found: list[Signal] = []
        for worker in workers:
            ranks = launched.get(worker, [worker])
            self.asked.update(ranks)
            self._launchers |= {worker} - self.asked
            # A stopped process would handle SIGTERM only at the end of the grace period.
            found += [*(Signal(rank, SIGTERM) for rank in ranks), Signal(worker, SIGCONT, group=True)]
        return found

    def interrupt(self, workers: Collection[int], reached: Iterable[int]) -> list[Signal]:
        """Return the signals that begin a stop at Ctrl-C: SIGINT to each process group, as from a terminal or torchrun.

        ``reached`` are the other processes that the signal reaches, directly or through a launcher.
        """
        self._interrupted = {*workers, *reached}
        return [Signal(worker, number, group=True) for worker in workers for number in (SIGINT, SIGCONT)]

    def signals(self, now: float, alive: Alive) -> list[Signal]:
        """Return the signals due for the remaining processes: SIGTERM before the deadline, and SIGKILL after it."""
        if now >= self.deadline:
            return self._signals_after_deadline(now - self.deadline, alive)
        if alive.has_launched_ranks or not self._interrupted.isdisjoint(alive.all or ()):
            return []
        found: list[Signal] = []
        # A worker may log until it exits, and then finishes its logger itself.
        in_use = {pid for pid, parent in alive.loggers.items() if parent in (alive.all or ()) and self.logger_timeout}
        # What a shell starts after SIGTERM belongs to its trap.
        groups = alive.workers | (alive.shells & self.asked)
        for pid, group in (alive.all or {}).items():
            if pid not in alive.stores | self.asked | in_use and (group not in groups or pid in self._launchers):
                self.asked.add(pid)
                found.append(Signal(pid, SIGTERM))
        # Workers may need the store for their last checkpoints, so it ends last. It ignores SIGTERM.
        if self.final and not alive.pids(stores=False):
            found += [Signal(pid, SIGKILL, group=True) for pid in alive.stores]
        return found

    def _signals_after_deadline(self, late: float, alive: Alive) -> list[Signal]:
        spared = set(alive.cleaners if late < LEFTOVER_GRACE_SECONDS else ())
        found: list[Signal] = []
        # At the job's end, the host may be about to go, and the emergency checkpoint waits for the workers.
        limit = min(self.logger_timeout, LEFTOVER_GRACE_SECONDS) if self.final else self.logger_timeout
        if late < limit:
            # W&B's process drops its points as soon as it finds its parent gone.
            parents = {pid for pid in alive.loggers.values() if pid in (alive.all or ()) and pid not in alive.loggers}
            found += [Signal(pid, SIGSTOP) for pid in sorted(parents - self._frozen)]
            found += [Signal(pid, SIGTERM) for pid in alive.loggers if pid not in self.asked]
            self._frozen |= parents
            self.asked.update(alive.loggers)
            spared.update(alive.loggers, parents)
        return found + [Signal(pid, SIGKILL) for pid in alive.pids(stores=self.final) if pid not in spared]
