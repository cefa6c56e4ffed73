"""Starts the fork servers (keepers) of a node's jobs, reconnects to them, and replaces any that are killed."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from seamark._protocol.messages import GPU_WAIT
from seamark._protocol.releases import VERSION
from seamarkd.agent.actions.connect_keeper import find_keeper, start_keeper
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.keeper_answers import KeeperError, was_killed
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.running_jobs import KEEPER_LOG, AgentContext, RunningJob
from seamarkd.agent.host.gpus import job_environment
from seamarkd.agent.host.leftovers import Leftovers
from seamarkd.agent.host.state_directory import JobRecord
from seamarkd.agent.keeper.base.memory import has_save_order
from seamarkd.agent.rules.effects import StartKeeper
from seamarkd.agent.rules.state import ProcessId
from seamarkd.agent.rules.workers import note
from seamarkd.config.slots import AgentGpus, first_set

log = logging.getLogger(__name__)

SPAWN_AGAIN = 1.0
"""Seconds until a fork server that was killed while it started is started again."""


class Predecessor(Protocol):
    """The job of a lost master, which the job of this agent continues."""

    def hand_over(self) -> int:
        """Ends its emergency checkpoint, and returns a descriptor of its memory, which the caller has to close."""

    def wait_for_end(self) -> None:
        """Blocks until its processes have ended."""


class Keepers:
    """Manages one agent's fork servers, one per job.

    Args:
        context: the agent's shared state.
        exits: handles the exits that fork servers report.
        directory: where the fork servers listen, mode 0700.
        epoch: rises with every start of this agent; fork servers obey the highest.
        linger: seconds that a fork server waits for another agent when this one is gone; None: forever.
        leftovers: processes without a record, which have to end before a job's first fork server starts.
        gpus: the agent's GPUs.
        code_directory: where a job's fork servers have its copy of Seamark.
        stdin: the fork servers get the standard input of this process.
        predecessor: leaves its memory to the first job.
    """

    def __init__(
        self,
        context: AgentContext,
        exits: Exits,
        *,
        directory: Path,
        epoch: int,
        linger: float | None,
        leftovers: Leftovers,
        gpus: AgentGpus,
        code_directory: Callable[[str], Path],
        stdin: bool = False,
        predecessor: Predecessor | None = None,
    ) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._exits = exits
        self._directory = directory
        self._epoch = epoch
        self._linger = linger
        self._stdin = stdin
        self._predecessor = predecessor
        self._leftovers = leftovers
        self._gpus = gpus
        self._code_directory = code_directory
        self._loop = asyncio.get_running_loop()
        self.worker_environment: Callable[[str], dict[str, str]] = lambda job: {}
        """Returns the environment of one of the given job's workers."""

    def of(self, job: str) -> RunningJob:
        """Returns the job's ``RunningJob``, starting a fork server if the job has none."""
        running = self._jobs.get(job)
        if running is None:
            socket = str(self._directory / f"keeper-{secrets.token_hex(3)}")
            predecessor = self._predecessor
            self._predecessor = None
            keeper = self._loop.create_task(self._spawn(job, socket, predecessor))
            memory = predecessor.hand_over() if predecessor else None
            running = self._jobs.add(job, RunningJob(keeper, socket, memory=memory))
            self._jobs.write_record(job)
        elif running.keeper.done() and (running.keeper.cancelled() or running.keeper.exception() is not None):
            self.replace(job, running, running.keeper)
        return running

    def process_of(self, record: JobRecord) -> ProcessId:
        """The process of the fork server that an earlier agent started for this job."""
        return self._leftovers.keeper_at(record.keeper_socket, record.keeper_process)

    def find(self, job: str, socket: str, process: ProcessId, timeout: float) -> asyncio.Task[KeeperClient]:
        """Connects to a fork server that an earlier agent started; ``timeout``: seconds until it has to answer."""
        connecting = find_keeper(socket, process=process, timeout=timeout, **self._callbacks(job))
        return self._loop.create_task(connecting)

    async def start(self, order: StartKeeper) -> None:
        """Starts a fork server, which imports torch before workers are needed."""
        try:
            await self.of(order.job).keeper
        except (KeeperError, OSError) as error:
            self._perform(self._core.stores.failed(order.job, str(error), killed=was_killed(error)))

    def replace(self, job: str, running: RunningJob, lost: asyncio.Future[KeeperClient]) -> None:
        """Replaces a lost fork server, so that failed workers can still be restarted."""
        if running.keeper is lost and not running.ending and not self._core.spares.is_warm(job):
            running.adopted = False
            running.keeper = self._loop.create_task(self._spawn(job, running.keeper_socket))
            running.keeper.add_done_callback(lambda ended: self._spawned(job, running, ended))

    def _spawned(self, job: str, running: RunningJob, ended: asyncio.Future[KeeperClient]) -> None:
        """Tries again if the new fork server was killed while it started: no other code may be waiting for it."""
        error = None if ended.cancelled() else ended.exception()
        if isinstance(error, KeeperError) and was_killed(error):
            self._loop.call_later(SPAWN_AGAIN, self.replace, job, running, ended)

    async def _spawn(self, job: str, socket: str, predecessor: Predecessor | None = None) -> KeeperClient:
        spec = self._core.node.spec(job)
        if predecessor:
            await asyncio.to_thread(predecessor.wait_for_end)
        await self._jobs.directories.wait_for(spec.log_dir, spec.cwd)
        keeper_log = self._jobs.output_of_service(job, KEEPER_LOG)
        self._jobs.watch_logs(job)
        await self._leftovers.end(job)
        # A preloaded module must not touch GPUs that the agent may not use. Each worker gets its own list later.
        inherits = self._gpus.known and not first_set(spec.env, self._gpus.variables)
        env = job_environment(spec.env, self._gpus, [] if inherits else None)
        running = self._jobs.get(job)
        try:
            keeper = await start_keeper(
                spec.python,
                socket,
                job=job,
                env=env,
                cwd=spec.cwd,
                log=keeper_log,
                linger=self._linger,
                stdin=self._stdin,
                memory=running.memory if running else None,
                preload=spec.preload,
                umask=spec.umask,
                code_directory=str(self._code_directory(job)),
                **self._callbacks(job),
            )
        except KeeperError as error:
            try:
                # A keeper that an earlier agent started may listen there already.
                keeper = await find_keeper(socket, **self._callbacks(job))
            except KeeperError:
                raise error from None
        if keeper.ready.release not in ("", VERSION):
            await keeper.stop(0.0, save=False)
            raise KeeperError(
                "spawn",
                f"{spec.python} has Seamark {keeper.ready.release}, but the daemons run {VERSION}: "
                "install the same release for both",
            )
        if keeper.ready.not_copied:
            text = (
                f"Seamark could not be copied for this job on node {self._core.node.name} ({keeper.ready.not_copied}): "
                "don't install another one there while the job runs, and changes of the script may go unnoticed"
            )
            self._perform([note(job, f"{job}/0", "agent", text)])
        if not keeper.ready.forks:
            log.warning("job %s: workers are started by exec, not forked: %s", job, keeper.ready.reason)
        running = self._jobs.get(job)
        if running is not None:
            running.keeper_process = ProcessId(keeper.ready.pid, keeper.ready.start_time)
            running.hold_memory(keeper.ready.pid)
            self._jobs.write_record(job)
            if has_save_order(running.memory) and (env := self.worker_environment(job)):
                # This keeper replaces another one, and the job may end before it has started a worker.
                self._tasks.spawn(keeper.tell_writer(env=env))
        return keeper

    def _callbacks(self, job: str) -> dict[str, Any]:
        return {
            "epoch": self._epoch,
            "on_exited": lambda process: self._exits.exited(job, process),
            "on_closed": lambda why: self._on_fork_server_lost(job, why),
            "on_gpu_wait": lambda sentence: self._tell_of_gpu_wait(job, sentence),
        }

    def _tell_of_gpu_wait(self, job: str, sentence: str) -> None:
        self._perform([note(job, f"{job}/0", "agent", f"on node {self._core.node.name}, {sentence}", GPU_WAIT)])

    def _on_fork_server_lost(self, job: str, why: str) -> None:
        running = self._jobs.get(job)
        if running is None or running.ending:
            return
        log.error("job %s: lost the fork server: %s", job, why)
        if self._core.spares.is_warm(job):
            self._perform(self._core.spares.failed(job))
            return
        lost = running.keeper
        # A keeper that was never ready has started no process, and its starter handles the error.
        if (
            lost.done()
            and not lost.cancelled()
            and lost.exception() is None
            and not lost.result().connection.superseded
        ):
            if lost.result().connection.crashed:
                self._perform(self._core.stores.interrupted(job, why))
            self._exits.watch_orphans(job, running)
            self._perform(self._core.workers.keeper_lost(job))
            self.replace(job, running, lost)
