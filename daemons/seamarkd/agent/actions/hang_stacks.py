"""Detects hung workers and dumps the stack traces of workers that cannot do so themselves.

A responsive worker writes its own stack traces. If native code holds the GIL, the agent triggers a C signal handler in
the worker (``_worker/hangs/stacks.py``); that handler could crash the process while a thread is running Python. In all
other cases the agent reads ``/proc``. A worker stopped by a signal or a debugger is not signaled. The inspection runs
on a separate thread, and the agent waits at most ``PATIENCE`` seconds for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import stat
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from seamark._base.environment import PLAIN_LOOP_ROUTE
from seamark._base.proc import stat_fields
from seamark._protocol.messages import (
    RANKS,
    Cause,
    Failure,
    FailureEvent,
    MemberStalled,
    Stall,
    Stamps,
    Timeline,
    Whereabouts,
)
from seamark._worker.activity.progress import Phase, ProgressPage
from seamark._worker.hangs.callstack import collective, dumped_threads, in_users_code
from seamarkd.agent.actions.launched_ranks import LaunchedRanks
from seamarkd.agent.actions.worker_watch import LOCKED_AFTER, Hang, WorkerWatch
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect, ToCoordinator, ToLighthouse, ToWorker
from seamarkd.agent.rules.hang import Verdict, judge_independent, stopped_timeout
from seamarkd.agent.rules.signals import handles
from seamarkd.agent.rules.state import Worker
from seamarkd.common.counts import counted

log = logging.getLogger(__name__)

PATIENCE = 0.3
DUMP_TIMEOUT = 0.2
LOOK_AGAIN = 0.002
PAUSE = 0.02
"""Seconds without new output after which a stack dump counts as complete."""
MOST_CALLS = 20
MOST_BYTES = 1 << 20
STDERR = 2
REPORTS_PER_TIMEOUT = 30
"""How often a stall is reported to the lighthouse within the rank's shortest timeout."""
NO_ANSWER = "does not answer, and the job hangs"


class HangFinder:
    """Checks the workers' progress pages for hangs and collects stack traces from hung workers.

    Args:
        core: the agent's rules.
        perform: carries out their effects.
        spawn: starts background work.
    """

    def __init__(
        self,
        core: Agent,
        perform: Callable[[list[Effect]], None],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        self._core = core
        self._perform = perform
        self._spawn = spawn
        self._reported_at: WeakKeyDictionary[WorkerWatch, float] = WeakKeyDictionary()
        """For each worker that is stalled in a wrapped function, when the lighthouse was last told."""
        self._silent: dict[str, tuple[int, float]] = {}
        """For each worker that has not reacted to a hang: its monitor thread's loop count, and when that changed."""

    def look(
        self, job: str, incarnation: str, pid: int, watch: WorkerWatch, launched: LaunchedRanks | None = None
    ) -> None:
        """Checks one worker and interrupts or terminates it if it hangs. Call this a few times per second."""
        now = time.monotonic()
        sessions = self._core.sessions
        page = watch.page
        found = self._core.node.find(job, incarnation)
        if found is None:
            return
        known, worker = found
        # A script that reports its steps by itself has replica groups or a RankMonitorClient.
        is_replaced_alone = known.wrapped or known.spec.independent or (page.pings > 0 and not page.tracked)
        if_stopped = stopped_timeout(known.spec, replaces_one_rank=is_replaced_alone)
        hang = watch.look(now, sessions.failed_iteration(job), if_stopped)
        if hang is None and launched is not None:
            hang = launched.look(now, if_stopped)
        if page.wrapped and not page.in_plain_loop:
            self._report_stall(now, job, worker, watch)
        elif hang is None and known.spec.independent and not worker.hang:
            verdict = judge_independent(stalls_of(worker.member, watch, launched))
            hang = None if verdict is None else Hang(-1, verdict, 0.0)
        if hang is not None and hang.iteration < 0 and known.spec.independent:
            # No other rank waits for this one, and it can't restart in process.
            hang = Hang(hang.iteration, Verdict("hard", hang.verdict.text), 0.0)
        if hang is not None:
            log.warning("job %s: %s: %s", job, worker.member, hang.verdict.text)
            if hang.verdict.kind == "soft":
                self._perform(self._core.workers.hangs(now, job, incarnation, *hang))
            else:
                self._spawn(self._end(job, incarnation, pid, page, hang, launched))
        if page.phase is Phase.WORKING and sessions.unexplained(job, incarnation, page.watched_iteration):
            turns, since = self._silent.get(incarnation, (-1, now))
            self._silent[incarnation] = turns, since = page.turns, since if page.turns == turns else now
            if now - since >= LOCKED_AFTER:
                self._spawn(self._explain(job, incarnation, pid, page, NO_ANSWER, locked=True))
        else:
            self._silent.pop(incarnation, None)

    def _report_stall(self, now: float, job: str, worker: Worker, watch: WorkerWatch) -> None:
        """Tells the lighthouse what a stalled rank in a wrapped function does, and when its stall has ended."""
        page = watch.page
        stall = watch.stall(_place(worker.member))
        reported_at = self._reported_at.get(watch)
        if stall is None and reported_at is None:
            return
        if stall is None:
            del self._reported_at[watch]
        elif reported_at is None or now - reported_at >= page.timeouts.shortest / REPORTS_PER_TIMEOUT:
            self._reported_at[watch] = now
        else:
            return
        step = page.step or page.pings - page.pings_at_entry or page.optimizer_steps
        report = MemberStalled(job, worker.member, worker.incarnation, page.iteration, step, stall)
        self._perform([ToLighthouse(report)])

    async def _end(
        self, job: str, incarnation: str, pid: int, page: ProgressPage, hang: Hang, launched: LaunchedRanks | None
    ) -> None:
        """Writes a hung worker's stack traces to its log, then terminates the worker."""
        found = self._core.node.find(job, incarnation)
        if found is not None:
            # Set first: the worker may end in any way from now on.
            found[1].hang = hang.verdict.text
        why = f"is ended: {hang.verdict.text}"
        if launched and launched.living():
            await self.ask_launched(job, incarnation, launched, why)
        else:
            await self.ask_where(job, incarnation, pid, page, why, stopped=hang.verdict.kind == "stopped")
        self._perform(self._core.workers.hangs(time.monotonic(), job, incarnation, *hang))

    async def ask_where(
        self, job: str, incarnation: str, pid: int, page: ProgressPage, why: str, *, stopped: bool = False
    ) -> None:
        """Requests stack traces from a worker.

        If the worker does not respond, the agent inspects it and writes ``why`` and its findings to the worker's log.
        """
        # ValueError: the worker has ended, and its page is closed.
        with contextlib.suppress(ValueError):
            locked = not stopped and await self._ask(job, incarnation, page)
            await self._explain(job, incarnation, pid, page, why, locked=locked)

    async def ask_launched(self, job: str, incarnation: str, launched: LaunchedRanks, why: str) -> None:
        """Requests stack traces from the ranks that a worker has launched.

        If none responds, the agent inspects the first rank itself and logs ``why`` with its findings.
        """
        with contextlib.suppress(ValueError):
            if ranks := launched.living():
                asked = (self._ask(job, incarnation, rank.watch.page, str(rank.listed.rank)) for rank in ranks)
                locked, (first, _, watch) = (await asyncio.gather(*asked))[0], ranks[0]
                await self._explain(job, incarnation, first.pid, watch.page, why, locked=locked, rank=first.rank)
                # The ranks write their stacks side by side, and only the first answer was waited for.
                await asyncio.sleep(PATIENCE)

    async def _ask(self, job: str, incarnation: str, page: ProgressPage, launched_rank: str = "") -> bool:
        """Asks a worker to report its stack. Returns True if even the worker's monitor thread is blocked."""
        sessions, iteration, turns = self._core.sessions, page.watched_iteration, page.turns
        found = self._core.node.find(job, incarnation)
        if found is None or sessions.is_explained(incarnation, iteration):
            return False
        now = time.monotonic()
        cause = Cause(kind="hang")
        failure = Failure("faulted", found[1].member, incarnation, 0, "", iteration, cause, -1.0, now, now, "agent")
        route = incarnation + PLAIN_LOOP_ROUTE + launched_rank if iteration < 0 else incarnation
        self._perform([ToWorker(route, FailureEvent(job, RANKS, 0, 0, failure))])
        while time.monotonic() < now + PATIENCE:
            await asyncio.sleep(LOOK_AGAIN)
            if sessions.is_explained(incarnation, iteration):
                return False
        return page.turns == turns

    async def _explain(
        self, job: str, incarnation: str, pid: int, page: ProgressPage, why: str, *, locked: bool, rank: int = -1
    ) -> None:
        """Writes a rank's stack traces to its log and reports its location, at most once per iteration.

        Args:
            job, incarnation, pid, page: which worker.
            why: the reason, for users.
            locked: no thread runs Python there, so the signal handler is safe.
            rank: the rank of a process started by a launcher, or -1 for the worker itself.
        """
        iteration = page.watched_iteration
        found = self._core.node.find(job, incarnation)
        if found is None or self._core.sessions.is_explained(incarnation, iteration):
            return
        self._core.sessions.explain(incarnation, iteration)
        member = found[1].member
        members = found[0].quorum.members if found[0].quorum else []
        # Ranks that work alone have no quorum: their rank is the number of their place.
        if rank < 0:
            rank = members.index(member) if member in members else _place(member)
        loop = asyncio.get_running_loop()
        done: asyncio.Future[Whereabouts] = loop.create_future()
        way = Way(pid, *(page.stacks if locked else (0, 0)), page.monitor)
        known = [
            *(f"in section {section.name!r}" for section in page.sections),
            f"{counted(page.pings - page.pings_before, 'step')} done",
        ]

        def finish(whereabouts: Whereabouts) -> None:
            if not done.done():
                done.set_result(whereabouts)

        def look() -> None:
            # Opened first: the worker may be ended as soon as its whereabouts are known.
            with log_of(pid) as file:
                text, whereabouts = describe(way, rank, known)
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(finish, whereabouts)
                said = f"seamark: rank {rank} {why}; {whereabouts.seen}\n{text}"
                with contextlib.suppress(OSError):
                    os.write(file, said.encode(errors="backslashreplace"))

        threading.Thread(target=look, name="seamark-stacks", daemon=True).start()
        with contextlib.suppress(TimeoutError):
            whereabouts = await asyncio.wait_for(done, PATIENCE)
            report = Timeline(job, member, incarnation, iteration, max(0, iteration), Stamps(), whereabouts)
            self._perform([ToCoordinator(report)])


def stalls_of(member: str, watch: WorkerWatch, launched: LaunchedRanks | None) -> list[Stall]:
    """Describes the ranks of a worker if one of them is stalled. Otherwise the list is empty."""
    stalls = launched.stalls() if launched is not None else []
    own = watch.stall(_place(member))
    return stalls or ([] if own is None else [own])


def _place(member: str) -> int:
    """Returns the number of a member's slot, which is its initial rank."""
    place = member.rpartition("/")[2]
    return int(place) if place.isdecimal() else 0


class Way(NamedTuple):
    """How to trigger a stack dump: the process, the signal, the dump file's descriptor, and the thread to signal."""

    pid: int
    signum: int
    file: int
    thread: int


def describe(way: Way, rank: int, known: list[str]) -> tuple[str, Whereabouts]:
    """Returns the stack traces of a process, if available, and the location of its main thread.

    Args:
        way: how to trigger the stack dump.
        rank: the rank of the process.
        known: user-facing details from its progress page.
    """
    state = _state(way.pid)
    seen = ", ".join([STATES.get(state, "gone"), *_kernel_function(way.pid), *known])
    stacks = "" if state in ("T", "t", "Z") else _stacks(way)
    threads = dumped_threads(stacks)
    # faulthandler writes the main thread last.
    calls = threads[-1] if threads else []
    directory = ""
    with contextlib.suppress(OSError):
        directory = os.readlink(f"/proc/{way.pid}/cwd")
    stack = [call.told(directory) for call in in_users_code(calls)][:MOST_CALLS]
    return stacks or _kernel_stack(way.pid), Whereabouts(rank, stack, collective(calls), seen=seen)


@contextlib.contextmanager
def log_of(pid: int) -> Iterator[int]:
    """Yields a descriptor that appends to a process's stderr, or -1 if it can't be opened (a pipe without a reader).

    If the process did not open its file in append mode (``> file``), its next line would overwrite the added text. In
    that case the agent's own stderr is used, which is the same file if one launcher started both.
    """
    path = f"/proc/{pid}/fd/{STDERR}"
    descriptor = -1
    with contextlib.suppress(OSError):
        appends = _appends(pid)
        descriptor = (
            os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY) if appends else os.dup(STDERR)
        )
    try:
        yield descriptor
    finally:
        if descriptor >= 0:
            os.close(descriptor)


def _appends(pid: int) -> bool:
    """Whether text can be appended to the stderr of process ``pid`` without that process overwriting it."""
    if not stat.S_ISREG(os.stat(f"/proc/{pid}/fd/{STDERR}").st_mode):
        return True
    with open(f"/proc/{pid}/fdinfo/{STDERR}") as info:
        flags = next(line.split()[1] for line in info if line.startswith("flags:"))
    return bool(int(flags, 8) & os.O_APPEND)


def _stacks(way: Way) -> str:
    """Triggers faulthandler in a process and returns the dump, or an empty string if no handler is installed."""
    if not way.signum or not handles(way.pid, way.signum):
        return ""
    try:
        descriptor = os.open(f"/proc/{way.pid}/fd/{way.file}", os.O_RDONLY)
    except OSError:
        return ""
    try:
        before = os.fstat(descriptor).st_size
        _signal_thread(way)
        return _written(descriptor, before)
    except OSError:
        return ""
    finally:
        os.close(descriptor)


def _written(descriptor: int, start: int) -> str:
    """Reads the dump file from offset ``start``, waiting for the main thread's stack, which is written last."""
    now = changed = time.monotonic()
    end, data = now + DUMP_TIMEOUT, b""
    while now < end and not data.endswith(b" in <module>\n") and not (data and now - changed > PAUSE):
        time.sleep(LOOK_AGAIN)
        before, data, now = data, os.pread(descriptor, MOST_BYTES, start), time.monotonic()
        changed = now if data != before else changed
    return data.decode(errors="replace")


def _signal_thread(way: Way) -> None:
    """Signals the worker's monitor thread, which does not disturb native code of the main thread."""
    tgkill = getattr(ctypes.CDLL(None), "tgkill", None)
    if tgkill is None or not way.thread or tgkill(way.pid, way.thread, way.signum):
        os.kill(way.pid, way.signum)


def _kernel_function(pid: int) -> list[str]:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/wchan") as file:
        waits = file.read()
        return [f"waiting in kernel function {waits}"] if waits not in ("", "0") else []
    return []


STATES = {
    "T": "stopped by a signal",
    "t": "held by a debugger",
    "D": "waiting for a disk or a device",
    "R": "in native code that holds the GIL, or too busy to answer",
    "S": "sleeping and not responding",
}


def _state(pid: int) -> str:
    try:
        return stat_fields(f"/proc/{pid}/stat")[0]
    except OSError:
        return "Z"


def _kernel_stack(pid: int) -> str:
    """Returns the main thread's kernel stack, or an empty string. Most systems show it only to root."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stack") as file:
        return file.read()
    return ""
