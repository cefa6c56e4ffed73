"""Runs the daemons of a single job inside the ``seamark run`` process.

The daemons are the same as under supervisord, but share an event loop in one thread and listen on unix sockets in a
private directory. Only the database and the logs remain afterwards. If the process is killed, the fork servers stop the
workers immediately. The next run with the same name waits for that, and marks the killed job as failed.

In a multi-host job, the master's daemons also listen on TCP, and every other host runs only an agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import socket
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Self

import zmq
from msgspec import Struct

from seamark._base.disk_space import NO_ROOM
from seamark._base.job_settings import PORT
from seamark._base.system_calls import why_unsupported
from seamark._protocol import keys
from seamark._protocol.keys import Key
from seamark._protocol.messages import JobSpec
from seamark._protocol.sockets import IPC_PATH_LIMIT
from seamarkd.agent.actions.keepers import Predecessor
from seamarkd.agent.actions.sockets import NotThisHostError
from seamarkd.agent.health import HealthChecks
from seamarkd.agent.host.leftovers import Leftovers, keepers
from seamarkd.agent.host.log_limits import LogLimits
from seamarkd.agent.host.log_spool import LogSpools
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.shell import AgentShell
from seamarkd.common.worker_exits import longest_stop
from seamarkd.config.directories import keep_from_cleaners, private, private_unless_disk_full, run_directory_with_room
from seamarkd.config.rendezvous import Rendezvous
from seamarkd.config.settings import AgentSettings
from seamarkd.config.shared_secret import JobKeys
from seamarkd.coordinator.handlers import node_history
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.nodes.expected_hosts import ExpectedHosts
from seamarkd.coordinator.shell import CoordinatorShell
from seamarkd.coordinator.storage.standalone_database import StandaloneDatabase
from seamarkd.errors import StateError
from seamarkd.lighthouse import nodes
from seamarkd.lighthouse.shell import LighthouseShell
from seamarkd.runtime.key_authentication import Authenticator
from seamarkd.runtime.unexpected import report_unexpected
from seamarkd.standalone_jobs import ADDRESS_FILE, events_address_of, lighthouse_address_of, run_directory_of

EPOCH = 1
"""The epoch of standalone daemons. It is constant because they are never restarted."""
STOP_TIMEOUT = 30.0
LAST_GRACE = 15.0
"""Seconds between SIGTERM and SIGKILL for workers that remain at the end, for instance because a full disk prevented
the coordinator from stopping their job."""
BEAT_INTERVAL = 1.0
"""The heartbeat interval of a single-host job, in seconds.

It is longer than in a cluster, because the lighthouse shares the only node with the workers and heartbeats take CPU
time from training.
"""
LONGEST_SOCKET = "12345678/keeper-123456"
"""The longest path of a socket in the run directory."""
KEEPERS_TIMEOUT = 5.0
"""Seconds to wait for the fork servers of a killed run, beyond the time that they need after SIGTERM."""
POLL = 0.1
DISK_RETRY = 1.0
"""Seconds between two tries to write the job's address to a full disk."""
FAREWELL_TIMEOUT = 8.0
"""Seconds that the master waits for the other hosts to learn the job's result."""


class JobHost(Struct, frozen=True):
    """This host's rendezvous settings, keys and identity in a multi-host standalone job.

    Attributes:
        node: the name of its node.
        address: where the other hosts reach it.
        incarnation: identifies the present start of the master's daemons.
        listens_at: the name or address to which those daemons bind; empty on the other hosts.
    """

    rendezvous: Rendezvous
    keys: JobKeys
    node: str
    address: str
    incarnation: str
    listens_at: str = ""


class EmbeddedDaemons(ABC):
    """Runs daemons in a thread during a ``with`` block.

    Args:
        state: the job's directory, created if missing.
        spec: the job.
        agent: the agent settings, which configure the health checks.
        host: this host's settings in a multi-host job, or None for a single-host job.
        spools: take the ranks' output; None if the ranks write to their log files.

    Raises:
        DatabaseFileError: another run uses the directory.
        StateError: the run directory's path is too long, workers of a killed run don't end, or this host lacks a
            system call.
    """

    def __init__(
        self,
        state: Path,
        spec: JobSpec,
        agent: AgentSettings,
        host: JobHost | None = None,
        spools: LogSpools | None = None,
    ) -> None:
        if why := why_unsupported():
            raise StateError(why)
        self._state = private_unless_disk_full(state)
        self._spools = spools
        self._spec = spec
        self._agent = agent
        self._host = host
        base = run_directory_with_room()
        keep_from_cleaners(base)
        if len(os.fsencode(base / LONGEST_SOCKET)) > IPC_PATH_LIMIT:
            raise StateError(
                f"{base}: the paths of sockets in it would have more than {IPC_PATH_LIMIT} bytes: "
                "set XDG_RUNTIME_DIR to a directory with a shorter path"
            )
        self._run = Path(tempfile.mkdtemp(prefix="", dir=base))
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self._serving = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._main, name="seamark-daemons", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        self._serving.wait()
        if self._error is not None:
            self._thread.join()
            raise self._error
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()
        self.wait_for_end()

    def stop(self) -> None:
        """Tells the daemons to end."""
        self._call_soon(self._stopping.set)

    def wait_for_end(self) -> None:
        """Blocks until they have ended, or for as long as a job's stop may take."""
        self._thread.join(STOP_TIMEOUT + longest_stop(self._spec.env))

    def _call_soon(self, action: Callable[[], None]) -> None:
        # The loop is closed if the daemons have ended.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(action)

    def _main(self) -> None:
        context: zmq.Context[Any] = zmq.Context()
        try:
            self._loop.run_until_complete(self._serve(context))
        except BaseException as error:
            self._error = error
        finally:
            context.destroy(linger=0)
            self._loop.close()
            shutil.rmtree(self._run, ignore_errors=True)
            self._serving.set()

    @abstractmethod
    async def _serve(self, context: zmq.Context[Any]) -> None:
        """Starts the daemons, sets ``_serving``, and ends them once ``_stopping`` is set."""

    async def _start_agent(
        self,
        context: zmq.Context[Any],
        addresses: tuple[str, str, str],
        jobs: Path,
        predecessor: Predecessor | None = None,
    ) -> AgentShell:
        host = self._host
        lighthouse, events, coordinator = addresses
        key = host.keys.member(host.incarnation) if host else None
        agent = AgentShell(
            context,
            node=host.node if host else socket.gethostname(),
            slots=self._spec.nproc_per_node,
            run_directory=self._run,
            lighthouse=lighthouse,
            events=events,
            coordinator=coordinator,
            host=host.address if host else "127.0.0.1",
            epoch=EPOCH,
            linger=0.0,
            key=key,
            keys=self._store_keys(key) if key else None,
            stdin=True,
            health=HealthChecks.of(self._agent, self._state, self._run),
            logs=LogLimits(jobs_directory=str(jobs)),
            spools=self._spools,
            local_command=self._spec if host else None,
            predecessor=predecessor,
        )
        try:
            await agent.start()
        except NotThisHostError as error:
            agent.close()
            raise StateError(f"{error}: set --local-addr to the address at which the others reach this host") from None
        return agent

    def _store_keys(self, *allowed: Key) -> Path:
        directory = private(self._run / "keys")
        for key in allowed:
            keys.write(directory, key)
        return directory


class JoinedAgent(EmbeddedDaemons):
    """Runs the agent on a non-master host. On exit it saves the latest snapshot, unless the job has succeeded.

    Attributes:
        refusal: why the coordinator does not accept this node's name; empty if it does.
        farewell: the agent's reason for leaving and the seconds that ranks get to save. None if the master is gone.
        predecessor: the job of the previous master, if this agent's job continues it. Set it before the block.
        outlives_block: whether the end of the ``with`` block only stops the agent, and does not wait for it.
    """

    refusal = ""
    farewell: tuple[str, float] | None = None
    predecessor: Predecessor | None = None
    outlives_block = False
    _shell: AgentShell | None = None
    _is_save_unlimited = False

    def __exit__(self, *exception: object) -> None:
        self.stop()
        if not self.outlives_block:
            self.wait_for_end()

    @property
    def runs_unwrapped_ranks(self) -> bool:
        """Whether ranks run on this host that can recover only by a restart of the whole job."""
        jobs = list(self._shell.core.node.jobs.values()) if self._shell is not None else []
        return any(job.workers and not job.wrapped and not job.spec.independent for job in jobs)

    def set_save_limit(self, *, is_unlimited: bool) -> None:
        """Lets the emergency checkpoint take as long as it makes progress, or restores its time limit."""
        if self._shell is None or is_unlimited == self._is_save_unlimited:
            return
        self._is_save_unlimited = is_unlimited
        self._call_soon(partial(self._shell.set_save_limit, is_unlimited=is_unlimited))

    def skip_save(self) -> None:
        """Cancels the emergency checkpoint."""
        if self._shell is not None:
            self._call_soon(self._shell.skip_saves)

    def kill_ranks(self) -> None:
        """Kills this host's ranks, which the other hosts then treat as lost."""
        if self._shell is not None:
            self._call_soon(self._shell.kill_workers)

    def open_memory(self) -> tuple[JobSpec, int] | None:
        """Returns the job as its master has ordered it, with a descriptor of its memory."""
        if self._shell is None or self._loop.is_closed():
            return None
        return asyncio.run_coroutine_threadsafe(self._shell.open_memory(), self._loop).result()

    @property
    def has_ended(self) -> bool:
        """Whether the agent has ended."""
        return not self._thread.is_alive()

    def wait_for_end(self) -> None:
        """As in the base class, but an emergency checkpoint without a time limit may take longer."""
        while self._is_save_unlimited and not self.has_ended:
            self._thread.join(POLL)
        super().wait_for_end()

    async def _serve(self, context: zmq.Context[Any]) -> None:
        assert self._host is not None
        # The hosts may share their state directory, so this agent keeps no record there.
        logs = private(self._run / "logs")
        agent = await self._start_agent(context, self._host.rendezvous.addresses(), logs, self.predecessor)
        self._shell = agent
        report_unexpected("the agent", agent.failed)
        agent.name_taken.add_done_callback(lambda why: setattr(self, "refusal", why.result()))
        self._serving.set()
        await self._stopping.wait()
        if self.refusal:
            await agent.give_way()
        elif self.farewell:
            await agent.leave(*self.farewell, at_once=True)
        else:
            await agent.shut_down(0.0)


class Standalone(EmbeddedDaemons):
    """Runs the lighthouse, coordinator and agent for a single-host job, or on the master of a multi-host job."""

    @property
    def coordinator(self) -> str:
        """The coordinator's address for processes on this host."""
        return f"ipc://{self._run}/coordinator"

    async def _serve(self, context: zmq.Context[Any]) -> None:
        requests, events = lighthouse_address_of(self.coordinator), events_address_of(self.coordinator)
        database = StandaloneDatabase(self._state / "manifest.db", self._run)
        await self._clean_up_killed_run()
        beat_interval = nodes.BEAT_INTERVAL if self._host else BEAT_INTERVAL
        lighthouse = LighthouseShell(context, requests, events, EPOCH, beat_interval=beat_interval)
        coordinator = CoordinatorShell(context, self.coordinator, requests, events, database)
        coordinator.core.cluster.standalone = self._host is None
        coordinator.core.cluster.outlives_job = False
        # Warnings go to the terminal, where the job's own lines name a lost node.
        node_history.log.setLevel(logging.ERROR)
        # The daemons share the loop, and whatever they do concerns the only job.
        report_unexpected("a daemon", lambda _, why: coordinator.failed(self._state.name, why))
        address = self._state / ADDRESS_FILE
        try:
            if self._host:
                self._admit_hosts(context, self._host, lighthouse, coordinator)
            agent = await self._start_agent(context, (requests, events, self.coordinator), self._state.parent)
            while not _has_written(address, self.coordinator) and not self._stopping.is_set():
                self._serving.set()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), DISK_RETRY)
            self._serving.set()
            await self._stopping.wait()
            await _wait_for_farewells(coordinator.core.cluster, agent.core.node.name)
            await agent.shut_down(LAST_GRACE)
        finally:
            await coordinator.close()
            lighthouse.close()
        address.unlink(missing_ok=True)

    def _admit_hosts(
        self, context: zmq.Context[Any], host: JobHost, lighthouse: LighthouseShell, coordinator: CoordinatorShell
    ) -> None:
        cluster, key = coordinator.core.cluster, host.keys.daemon
        cluster.expected, cluster.incarnation = ExpectedHosts(host.rendezvous, host.node), host.incarnation
        # The job can't continue without the master anyway, so there is no point in suspecting the master's own network.
        lighthouse.core.nodes.mass_suspicion = 1.0
        # Without an authenticator ZeroMQ would admit every key, so it has to exist before the ports are open.
        Authenticator(context, key, self._store_keys(host.keys.visitor, host.keys.member(host.incarnation)))
        requests, events, orders = host.rendezvous.addresses(host.listens_at)
        try:
            # ZeroMQ copies a socket's options at each bind, so the unix sockets stay without keys.
            lighthouse.listen_for_hosts(requests, events, key)
            coordinator.listen_for_hosts(orders, key)
        except zmq.ZMQError as error:
            first = host.rendezvous.port
            raise StateError(
                f"the master can't listen on ports {first} to {first + 2}: {os.strerror(error.errno or 0)}. Give "
                f"each job its own --master-port or --rdzv-id, or choose the first port with {PORT} on every host"
            ) from None

    async def _clean_up_killed_run(self) -> None:
        """Waits for the workers of a killed run of the same name.

        Call it with the database open. That can be opened only once, so no other run of this name is alive.
        """
        address = self._state / ADDRESS_FILE
        old_run = run_directory_of(address)
        if old_run is not None:
            await self._wait_for_keepers(old_run)
            if old_run.parent == self._run.parent:
                JobRecords(old_run / "jobs").remove(self._state.name)
                shutil.rmtree(old_run, ignore_errors=True)
        address.unlink(missing_ok=True)

    async def _wait_for_keepers(self, old_run: Path) -> None:
        leftovers = Leftovers(f"ipc://{old_run}/agent", old_run, ())
        deadline = time.monotonic() + KEEPERS_TIMEOUT + leftovers.time_to_stop()
        while running := keepers(old_run):
            if time.monotonic() > deadline:
                raise StateError(
                    f"the last seamark run with the name {self._state.name} was killed, and its workers have not ended "
                    f"yet (fork server {running[0].process.pid}): try again in a minute, or choose another --name"
                )
            await asyncio.sleep(POLL)
        # Workers whose fork server was killed, too.
        await asyncio.to_thread(leftovers.kill)


def _has_written(path: Path, text: str) -> bool:
    """Writes a file, and returns False if its disk has no room for it."""
    try:
        private(path.parent)
        path.write_text(text)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        return False
    return True


async def _wait_for_farewells(cluster: Cluster, own: str) -> None:
    """Waits for the other hosts to leave. A host that missed the job's result would wait for a new master."""
    deadline = time.monotonic() + FAREWELL_TIMEOUT
    while len(cluster.nodes) > 1 and (now := time.monotonic()) < deadline:
        staying = [name for name, node in cluster.nodes.items() if not node.draining and cluster.beats(now, name)]
        # Also after the last farewell, which the daemons still have to acknowledge.
        await asyncio.sleep(POLL)
        if set(staying) <= {own}:
            return
