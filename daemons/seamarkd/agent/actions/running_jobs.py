"""The agent's runtime resources for the jobs on its node: fork servers, processes and file descriptors."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, ItemsView
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Struct, field

from seamark._base.disk_space import is_out_of_room
from seamark._base.environment import WHOLE_LOGS
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.launched_ranks import LaunchedRanks
from seamarkd.agent.actions.orphans import Orphan
from seamarkd.agent.actions.worker_watch import WorkerWatch
from seamarkd.agent.host.directory_watch import DirectoryWatch
from seamarkd.agent.host.log_files import stderr_copy
from seamarkd.agent.host.log_limits import BLOCK, LogWatch
from seamarkd.agent.host.log_spool import LogSpools, create_log_if_room
from seamarkd.agent.host.own_logs import create_log, create_log_directory
from seamarkd.agent.host.state_directory import JobRecord, JobRecords
from seamarkd.agent.keeper.base.memory import find_memory
from seamarkd.agent.rules.core import Agent
from seamarkd.agent.rules.effects import Effect
from seamarkd.agent.rules.state import Node, ProcessId
from seamarkd.runtime.unexpected import watch

log = logging.getLogger(__name__)

KEEPER_LOG, STORE_LOG = "keeper.log", "store.log"


class WorkerProcess(Struct):
    """A running worker process."""

    handle: ProcessHandle
    watch: WorkerWatch
    launched: LaunchedRanks

    def close(self) -> None:
        """Stops monitoring the worker and closes its file descriptors."""
        self.launched.close()
        self.watch.close()
        self.handle.close()


def _set() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


def _close_in_background(memory: int) -> None:
    """Closes the descriptor of a job's snapshot memory on a background thread.

    The last close frees the memory, which for many gigabytes would delay the agent's heartbeats.
    """
    try:
        threading.Thread(target=os.close, args=(memory,), name="seamark-free").start()
    except RuntimeError:
        # The system has no room for another thread.
        os.close(memory)


class RunningJob(Struct):
    """A job's fork server and processes on this node."""

    keeper: asyncio.Future[KeeperClient]
    keeper_socket: str
    workers: dict[str, WorkerProcess] = field(default_factory=dict)
    """The running workers, by incarnation."""
    logs: dict[str, Path] = field(default_factory=dict)
    early_exits: set[str] = field(default_factory=set)
    """Workers whose exit was reported before the fork server answered the request to start them."""
    orphans: dict[str, Orphan] = field(default_factory=dict)
    """The workers and TCPStore server whose fork server was killed, by incarnation."""
    store: str = ""
    """The incarnation of the job's TCPStore service."""
    store_handle: ProcessHandle | None = None
    store_process: ProcessId = ProcessId()
    """The TCPStore server's process. During recovery it is known before ``store_handle``."""
    keeper_process: ProcessId = ProcessId()
    """The fork server's process, used to find the fork server if its socket was removed."""
    adopted: bool = False
    """Whether an earlier agent started the fork server. If so, cancelling the connection attempt does not stop it."""
    ending: bool = False
    """Whether the fork server was told to exit."""
    keeper_ended: bool = False
    recovered: asyncio.Event = field(default_factory=_set)
    """Set except while the agent is still determining which of an earlier agent's processes are running."""
    steps: tuple[dict[str, int], dict[str, int]] = field(default_factory=lambda: ({}, {}))
    tracked: bool = False
    """The coordinator was told that a worker uses ``seamark.track``."""
    is_between_loops: bool = False
    """The coordinator was told that no worker is in a training loop."""
    has_stalls: bool = False
    """The coordinator was told that a rank is stalled."""
    was_tracked: bool = False
    """Whether a worker that has exited used ``seamark.track``."""
    is_interrupted: bool = False
    """Whether the most recent ranks started by a launcher on this node left their run unfinished."""
    stepped_at: float | None = None
    """When this agent last saw a new step of a worker."""
    emptied: asyncio.Event = field(default_factory=asyncio.Event)
    """Set whenever the job's last worker on this node exits."""
    sources_size: int = 0
    """Size in bytes of the source file log when it was last reported to the coordinator."""
    memory: int | None = None
    """A descriptor of the job's memory (``keeper/base/memory.py``), for the next fork server if this one is killed."""

    def hold_memory(self, *pids: int) -> None:
        """Opens the job's memory, if one of these processes has it."""
        if self.memory is None:
            self.memory = find_memory(self.keeper_socket, pids)

    def let_go(self) -> None:
        """Closes the connection and all descriptors; the processes keep running."""
        if self.keeper.done() and not self.keeper.cancelled() and self.keeper.exception() is None:
            self.keeper.result().close()
        for orphan in self.orphans.values():
            orphan.close()
        self.orphans.clear()
        self.close_workers()
        if self.store_handle is not None:
            self.store_handle.close()
            self.store_handle = None
        if self.memory is not None:
            _close_in_background(self.memory)
            self.memory = None

    def set_store(self, handle: ProcessHandle | None) -> None:
        """Sets the store's process; None: there is none."""
        self.store_handle = handle
        self.store_process = handle.process.id if handle is not None else ProcessId()

    def close_workers(self) -> None:
        """Closes the workers' descriptors."""
        for worker in self.workers.values():
            worker.close()
        self.workers.clear()


class RunningJobs:
    """All jobs that run on this node, by name.

    Args:
        node: what the agent's rules know of the jobs.
        records: the files from which the next start of this agent recovers the jobs.
        log_watch: limits the size of the jobs' logs.
        jobs_directory: has the logs of jobs that name no other directory; empty: none.
        spools: take the workers' output; None if they write to their log files.
    """

    def __init__(
        self,
        node: Node,
        records: JobRecords,
        log_watch: LogWatch,
        jobs_directory: str = "",
        spools: LogSpools | None = None,
    ) -> None:
        self.spools = spools
        self._node = node
        self._records = records
        self._log_watch = log_watch
        self.directories = DirectoryWatch(node, jobs_directory)
        self._running: dict[str, RunningJob] = {}

    def __getitem__(self, job: str) -> RunningJob:
        return self._running[job]

    def get(self, job: str) -> RunningJob | None:
        """Returns the running job with this name, or None if it does not run on this node."""
        return self._running.get(job)

    def items(self) -> ItemsView[str, RunningJob]:
        """All names and jobs."""
        return self._running.items()

    def add(self, job: str, running: RunningJob) -> RunningJob:
        """Adds a job."""
        self._running[job] = running
        return running

    def remove(self, job: str) -> None:
        """Removes a job that has ended here."""
        self._running.pop(job, None)
        self._log_watch.watch(job, ())

    def write_record(self, name: str) -> None:
        """Writes the job's record, or removes it if the job has ended here."""
        job = self._node.jobs.get(name)
        if job is None:
            self._records.remove(name)
            return
        running = self._running.get(name)
        self._records.write(
            JobRecord(job, running.keeper_socket, running.store_process, running.keeper_process)
            if running
            else JobRecord(job, "")
        )

    def watch_logs(self, job: str) -> None:
        """Limits the size of the files that the job writes here."""
        logs = [] if WHOLE_LOGS in self._node.spec(job).env else self._running[job].logs.values()
        others = [self.create_log(Path(self._node.spec(job).log_dir) / name) for name in (KEEPER_LOG, STORE_LOG)]
        self._log_watch.watch(job, (*others, *logs, *map(stderr_copy, logs)))

    def create_log(self, wanted: Path) -> Path:
        """Calls `create_log`. On a full disk, a job with spools gets its file later."""
        return (create_log_if_room(wanted) or wanted) if self.spools else create_log(wanted)

    def output_of_service(self, job: str, name: str) -> str:
        """Returns the path to which a job's fork server or TCPStore writes; ``name`` is that of its log.

        They get a spool only if the disk is full, because the fork server still reports after this process is killed.
        """
        spec = self._node.spec(job)
        directory = Path(spec.log_dir)
        if self.spools and is_out_of_room(directory, BLOCK):
            return self.spools.open(directory / name).address
        create_log_directory(directory, spec.umask)
        return str(create_log(directory / name))

    def let_go(self) -> None:
        """Closes all connections and descriptors; fork servers and workers keep running."""
        for running in self._running.values():
            running.let_go()

    def remove_records(self) -> None:
        """Removes the records of all jobs once they have ended permanently, including jobs without a fork server."""
        for name in {*self._running, *self._node.jobs}:
            self._records.remove(name)


class Tasks:
    """Runs an agent's background asyncio tasks and logs their errors."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Awaitable[None]) -> None:
        """Runs ``work`` as a background task."""
        self._run(_logged(work))

    def spawn_start(self, job: str, work: Coroutine[Any, Any, None]) -> None:
        """Runs a background task that a job's startup depends on. An exception in the task fails the startup."""
        watch(self._run(work), job)

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> None:
        """Cancels all background tasks."""
        for task in self._tasks:
            task.cancel()


async def _logged(work: Awaitable[None]) -> None:
    try:
        await work
    except (KeeperError, OSError) as error:
        log.error("%s", error)


class AgentContext(NamedTuple):
    """The state and callbacks shared by all components of the agent's shell.

    Attributes:
        core: the agent's rules.
        jobs: the jobs that run here.
        tasks: background work.
        perform: carries out the effects that the rules return.
    """

    core: Agent
    jobs: RunningJobs
    tasks: Tasks
    perform: Callable[[list[Effect]], None]
