"""Finds and kills job processes on this node that have no record, because their agent lost its state files.

A missing file does not prove that nothing runs, so an agent asks the kernel when it starts. It leaves the processes
that it finds alone until their job starts here again. Then it ends them first, so that no rank runs twice.

A worker's progress page says which job it belongs to; the worker, its fork server and its children have a descriptor of
the page. All that a worker has started carries its mark. A fork server is found by its command line. Processes of other
users are left out.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import signal
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

import psutil
from msgspec import Struct

from seamark._base import marks
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._protocol.own_cluster import has_directory
from seamark._worker.activity.progress import MEMFD_NAME, Identity, ProgressPage
from seamarkd.agent.host.processes import end_processes, lives
from seamarkd.agent.keeper.base import processes
from seamarkd.agent.keeper.base.processes import command_of, descendants, parent_of, start_time
from seamarkd.agent.keeper.base.requests import STORE_SLOT
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.worker_exits import longest_stop

log = logging.getLogger(__name__)

KEEPER_PROGRAM = "/keeper/__main__.py"
KILL_TIMEOUT = 15.0
"""Seconds to wait for processes that were killed: a large one needs seconds to free its memory."""


class LivingWorker(Struct, frozen=True):
    """A worker of which at least one process lives.

    Attributes:
        process: the worker itself; ``ProcessId()`` if it has ended.
        children: the processes that it has started, and those that these have started.
    """

    job: str
    member: str
    incarnation: str
    process: ProcessId
    children: tuple[ProcessId, ...] = ()


class LivingKeeper(Struct, frozen=True):
    """A running fork server, and the path of its socket."""

    job: str
    socket: str
    process: ProcessId


def without_agents(run: Path) -> list[Leftovers]:
    """Finds the leftover processes of a cluster whose daemons have all exited, grouped by agent.

    Args:
        run: the cluster's run directory.
    """
    found = {Path(page.door.removeprefix("ipc://")).parent for pid in _own_processes(run) for page in _identities(pid)}
    for pid in _own_processes(run):
        found.add(Path(_options(pid).get("--socket", "/")).parent)
    agents = sorted(path for path in found if path.parent == run and path.name.startswith("agent-"))
    return [Leftovers(f"ipc://{directory}/agent", directory, ()) for directory in agents]


class Leftovers:
    """The processes of one agent's jobs for which the agent has no record.

    Args:
        address: the agent's socket for workers.
        run_directory: where its fork servers listen.
        recorded: the jobs that have a record.
    """

    def __init__(self, address: str, run_directory: Path, recorded: Collection[str]) -> None:
        self._address = address
        self._directory = run_directory
        self._keepers = keepers(run_directory)
        found = {keeper.job for keeper in self._keepers} | {worker.job for worker in workers(address)}
        self.jobs = found.difference(recorded)

    def keeper_at(self, socket: str, recorded: ProcessId) -> ProcessId:
        """The process of the fork server with this socket.

        A record does not name a fork server that was still importing.
        """
        found = [keeper.process for keeper in self._keepers if keeper.socket == socket]
        return found[0] if found and recorded not in found else recorded

    async def end(self, job: str) -> None:
        """Ends the job's processes. Returns when they are gone, or can't be ended."""
        if job not in self.jobs:
            return
        self.jobs.discard(job)
        left = await asyncio.to_thread(self._kill, job)
        if left:
            log.error("job %s: processes that not even SIGKILL ended: %s", job, [process.pid for process in left])

    def time_to_stop(self) -> float:
        """Maximum seconds that the fork servers need to stop after SIGTERM, including emergency checkpoints."""
        return max((longest_stop(_environment(keeper.process.pid)) for keeper in self._keepers), default=0.0)

    def stop(self) -> set[str]:
        """Ends all processes with SIGTERM, and with SIGKILL once they have had time to save. Returns their jobs.

        This takes no message, so it works for the processes of any release.
        """
        fork_servers = [keeper.process for keeper in keepers(self._directory)]
        # A fork server passes the signal on to its own workers. A TCPStore has nothing to save.
        parents = {process.pid for process in fork_servers}
        ranks = [worker.process for worker in workers(self._address) if worker.member != STORE_SLOT]
        orphans = [process for process in ranks if process.pid and parent_of(process.pid) not in parents]
        times_to_save = [SAVE_TIMEOUT.read_or_default(_environment(process.pid)) for process in orphans]
        end_processes([*orphans, *fork_servers], max([self.time_to_stop(), *times_to_save]), signal.SIGTERM)
        self.kill()
        return self.jobs

    def kill(self) -> None:
        """Ends all processes with SIGKILL."""
        for job in self.jobs:
            self._kill(job)

    def _kill(self, job: str) -> list[ProcessId]:
        return end_processes(self._processes(job), KILL_TIMEOUT)

    def _processes(self, job: str) -> list[ProcessId]:
        found: list[ProcessId] = []
        for keeper in keepers(self._directory):
            if keeper.job == job:
                found.append(keeper.process)
                for pid in descendants(keeper.process.pid):
                    found += _process_id(pid)
        for worker in workers(self._address):
            if worker.job == job:
                found += [process for process in (worker.process, *worker.children) if process.pid]
        return found


def workers(address: str) -> list[LivingWorker]:
    """The living workers and TCPStores of the agent with this socket (the workers' ``SEAMARK_ADDRESS``)."""
    directory = Path(address.removeprefix("ipc://")).parent
    pages = {identity for pid in _own_processes(directory) for identity in _identities(pid)}
    marked = {process: mark for pid, mark in marks.marked().items() for process in _process_id(pid) if _runs(process)}
    return group_by_worker(
        address, pages, marked, filter(_runs, {ProcessId(page.pid, page.start_time) for page in pages})
    )


def group_by_worker(
    address: str, pages: Iterable[Identity], marked: Mapping[ProcessId, int], living: Iterable[ProcessId]
) -> list[LivingWorker]:
    """Groups running processes by the worker that they belong to.

    Args:
        address: of the workers' agent.
        pages: the content of all progress pages.
        marked: the marks of living processes.
        living: the workers' own processes that live.
    """
    alive = set(living)
    found = []
    for page in sorted(set(pages)):
        process = ProcessId(page.pid, page.start_time)
        children = tuple(sorted(child for child, mark in marked.items() if mark == page.mark and child != process))
        if page.door == address and (process in alive or children):
            itself = process if process in alive else ProcessId()
            found.append(LivingWorker(page.job, page.member, page.incarnation, itself, children))
    return found


def keepers(directory: Path) -> list[LivingKeeper]:
    """The living fork servers that were started with a socket in this directory, whether it still exists or not."""
    found: dict[int, LivingKeeper] = {}
    for pid in _own_processes(directory):
        for process in _process_id(pid):
            keeper = keeper_of(command_of(pid), directory, process)
            if keeper is not None:
                found[pid] = keeper
    # A worker that was just forked still has the command line of its keeper.
    return [keeper for pid, keeper in found.items() if parent_of(pid) not in found]


def keeper_of(command: list[str], directory: Path, process: ProcessId) -> LivingKeeper | None:
    """Parses a fork server's command line. Returns None for other programs and other socket directories."""
    options = dict(itertools.pairwise(command))
    socket = options.get("--socket", "")
    is_keeper = any(word.endswith(KEEPER_PROGRAM) for word in command[:4]) and "--job" in options
    if not is_keeper or not socket.startswith(f"{directory}/keeper-"):
        return None
    return LivingKeeper(options["--job"], socket, process)


def _own_processes(run: Path) -> Iterator[int]:
    """Yields this user's PIDs that see the same directory ``run``. In a container the path may lead elsewhere."""
    user = os.geteuid()
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if os.stat(f"/proc/{pid}").st_uid == user and has_directory(pid, run):
                yield pid


def _environment(pid: int) -> dict[str, str]:
    """Returns the environment with which a process was started; empty if it has exited."""
    try:
        return psutil.Process(pid).environ()
    except psutil.Error:
        return {}


def _options(pid: int) -> dict[str, str]:
    """Maps each argument of a process's command line to the following one, to look up option values."""
    return dict(itertools.pairwise(command_of(pid)))


def _identities(pid: int) -> Iterator[Identity]:
    """The identities in all progress pages of which this process has a descriptor."""
    with contextlib.suppress(OSError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            path = f"/proc/{pid}/fd/{fd}"
            with contextlib.suppress(OSError, ValueError):
                if os.readlink(path).startswith(f"/memfd:{MEMFD_NAME} "):
                    identity = _identity(path)
                    if identity is not None:
                        yield identity


def _identity(path: str) -> Identity | None:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        page = ProgressPage(fd)
    finally:
        os.close(fd)
    try:
        return page.identity
    finally:
        page.close()


def _runs(process: ProcessId) -> bool:
    """Whether the process is running and is not a zombie."""
    return lives(process) and processes.lives(process.pid)


def _process_id(pid: int) -> list[ProcessId]:
    """Returns a list holding the ``ProcessId`` of ``pid``, or an empty list if the process has exited."""
    try:
        return [ProcessId(pid, start_time(pid))]
    except OSError:
        return []
