"""The local agent of a process under ``seamark.autorestart``. Rank 0's local agent also runs the lighthouse.

    python -m seamarkd.agent.companion FD SETTINGS

``FD`` is a packet socket to the monitor, ``SETTINGS`` one JSON object. Each packet is one JSON object with ``is``:

    from the monitor                               to the monitor
    started {incarnation, pid, at} + page, pidfd   door {address, directory}: of the worker's socket
    ended {incarnation, status, at, discarded}     start {incarnation}: the replacement that the others expect
    last: it will not restart the process          completed {yes}: the wrapped call has completed on all ranks
    gone: the process has ended for good           over: after gone, no other rank needs this lighthouse any more
    store: the TCPStore serves                     stopped {code}: the whole job is being ended, with this code
    store_again: the TCPStore was restarted        alone {why}: the lighthouse is gone, the job is over

The local agent exits when the monitor closes its end of the socket. The rules are in ``rules/lone_agent.py``.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import secrets
import shutil
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec
import zmq
from msgspec import Struct

from seamark._base.system_calls import pidfd_send_signal
from seamark._monitor.launch import ANOTHER_PORT
from seamark._protocol.keys import Key, KeysError, client_key, keys_directory
from seamark._protocol.messages import StoreAddress
from seamark._worker.activity.progress import ProgressPage
from seamarkd.agent.actions.death_watch import How, is_dying
from seamarkd.agent.actions.hang_stacks import HangFinder
from seamarkd.agent.actions.sockets import AgentSockets, NotThisHostError
from seamarkd.agent.actions.worker_watch import WorkerWatch
from seamarkd.agent.host.state_directory import JobRecord, JobRecords
from seamarkd.agent.rules.effects import (
    Effect,
    EndWorker,
    Remember,
    SignalWorker,
    StartWorker,
    StopJobHere,
    TellWorkers,
    ToLighthouse,
    ToWorker,
    WatchWorker,
)
from seamarkd.agent.rules.lone_agent import STOP_GRACE, Launch, LoneAgent
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.worker_exits import ABORT_EXIT_CODE
from seamarkd.config.directories import keep_from_cleaners, run_directory
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.lighthouse.shell import LighthouseShell
from seamarkd.runtime import logs
from seamarkd.runtime.key_authentication import Authenticator

log = logging.getLogger(__name__)

PACKET = 65_536
HANG_INTERVAL = 0.25
FIRST_WORD = 300.0
"""Seconds to wait for the first message from the lighthouse."""
SILENCE = 60.0
"""Seconds of silence after which the lighthouse counts as lost, along with rank 0's host and the job's TCPStore."""
LEFT = 5.0
"""Seconds without a heartbeat after which another rank's agent has ended, and is not just restarting."""
FAREWELL = 1.0
"""Timeout in seconds for delivering the final reports at shutdown."""


class Settings(Struct, frozen=True):
    """The configuration that the monitor passes to its local agent at startup.

    Attributes:
        launch: the job's configuration from the launcher.
        host: numeric address under which the lighthouse's host reaches this one.
        hosted: whether the lighthouse runs in rank 0's local agent. Then the job ends with it.
        lighthouse, events: the lighthouse's addresses for requests and for events.
        serves: the epoch of the lighthouse that this local agent runs; 0: it runs none.
        store_ready, again: as for ``LoneAgent``.
        directory: the directory of an earlier local agent's socket; empty if there was none.
    """

    launch: Launch
    host: str
    hosted: bool
    lighthouse: str
    events: str
    serves: int
    store_ready: bool
    again: bool
    directory: str


class Process(Struct):
    """The monitored process."""

    incarnation: str
    pid: int
    pidfd: int
    watch: WorkerWatch

    def close(self) -> None:
        """Stops monitoring the process and closes its file descriptors."""
        self.watch.close()
        os.close(self.pidfd)


class LocalAgent:
    """The agent of one monitored process.

    Args:
        context: the process's ZeroMQ context.
        settings: the configuration from the monitor.
        monitor: the socket to the monitor.
        directory: private directory for the worker's socket.
        lighthouse: the lighthouse in this process, if there is one.
        key: the key of all ranks for TCP; None sends in the clear.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        settings: Settings,
        monitor: socket.socket,
        directory: Path,
        lighthouse: LighthouseShell | None,
        key: Key | None = None,
    ) -> None:
        self._settings = settings
        self._job = settings.launch.job
        self._monitor = monitor
        self._directory = directory
        self._records = JobRecords(directory / "jobs")
        self._own_lighthouse = lighthouse
        self._gone = False
        """Whether the monitored process has exited and will not be restarted."""
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._process: Process | None = None
        self._completed = False
        self._has_named_wait = False
        self._ended = asyncio.Event()
        self._began = self._loop.time()
        self.left = asyncio.Event()
        """Set when the monitor has closed its socket."""
        self._core = LoneAgent(
            settings.launch,
            store_ready=settings.store_ready,
            again=settings.again,
        )
        self._finder = HangFinder(self._core, self._perform, self._spawn)
        self._sockets = AgentSockets(
            context,
            self._core,
            self._perform,
            address=f"ipc://{directory}/agent",
            lighthouse=settings.lighthouse,
            events=settings.events,
            coordinator=None,
            key=key,
            # A lighthouse in a local agent uses the ranks' key.
            server=key.public if key is not None and settings.hosted else "",
        )

    async def start(self) -> None:
        """Opens the worker's socket and serves.

        Raises:
            NotThisHostError: the agent can't listen on the host's address.
        """
        recorded = next((record.job for record in self._records.read()), None)
        self._perform(self._core.begin(time.monotonic(), recorded))
        await self._sockets.start(self._settings.host, 1)
        self._sockets.repeat(self._look)
        self._loop.add_reader(self._monitor, self._on_monitor)
        self._tell("door", address=self._sockets.address, directory=str(self._directory))

    async def close(self) -> None:
        """Sends the last reports to the lighthouse, and stops serving."""
        process = self._process
        if process is not None:
            # The monitor was killed, and the process dies with it; the kernel may report the monitor's death first.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FAREWELL):
                    while not is_dying(process.pid, process.pidfd):
                        await asyncio.sleep(0.005)
            end = {"incarnation": process.incarnation, "status": -signal.SIGKILL, "at": time.monotonic()}
            self._core.no_restart()
            self._process_ended(time.monotonic(), end | {"discarded": process.watch.page.discarded})
        self._perform(self._core.monitor_ended(time.monotonic()))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL):
                while not self._core.all_acknowledged:
                    await asyncio.sleep(0.02)
        self._sockets.close()

    # --- the monitor ---------------------------------------------------------------------------------------

    def _tell(self, what: str, **fields: object) -> None:
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._monitor.send(json.dumps({"is": what} | fields).encode())

    def _on_monitor(self) -> None:
        try:
            packet, descriptors, _, _ = socket.recv_fds(self._monitor, PACKET, 2)
        except ConnectionResetError:
            packet, descriptors = b"", []
        if not packet:
            self._loop.remove_reader(self._monitor)
            self.left.set()
            return
        word = json.loads(packet)
        now = time.monotonic()
        match word["is"]:
            case "started":
                self._started(now, word, descriptors)
            case "ended":
                self._process_ended(now, word)
            case "last":
                self._core.no_restart()
            case "gone":
                self._gone = True
                self._perform(self._core.monitor_ended(now))
                self._look_for_other_ranks()
            case "store":
                self._perform(self._core.store_serves())
            case "store_again":
                self._store_restarted(now)

    def _started(self, now: float, word: dict[str, Any], descriptors: list[int]) -> None:
        page, pidfd = ProgressPage(descriptors[0]), descriptors[1]
        os.close(descriptors[0])
        incarnation, pid = word["incarnation"], word["pid"]
        self._ended.clear()

        def dying(how: How, at: float) -> None:
            self._perform(self._core.workers.dying(time.monotonic(), self._job, incarnation, how, at))

        self._process = Process(incarnation, pid, pidfd, WorkerWatch(pid, pidfd, page, dying))
        self._process.watch.arm()
        self._perform(self._core.restarted(now, incarnation))
        self._perform(self._core.workers.started(now, self._job, incarnation, ProcessId(pid), word["at"]))
        if page.wrapped:
            self._perform(self._core.wrapped(self._job, incarnation))
        if self._core.stopping:
            self._spawn(self._end(incarnation, STOP_GRACE))

    def _process_ended(self, now: float, word: dict[str, Any]) -> None:
        if self._process is not None:
            self._process.close()
            self._process = None
        self._ended.set()
        if self._job in self._core.node.jobs:
            incarnation, status, at = word["incarnation"], word["status"], word["at"]
            self._perform(self._core.ended(now, incarnation, status, at, discarded=word["discarded"]))

    def _store_restarted(self, now: float) -> None:
        job = self._core.node.jobs[self._job]
        job.store_incarnation = secrets.token_hex(8)
        job.store = StoreAddress(self._settings.launch.master_addr, self._settings.launch.store_port)
        self._perform(self._core.stores.restarted(now, self._job, now))

    # --- effects -------------------------------------------------------------------------------------------

    def _perform(self, effects: list[Effect]) -> None:
        if self._core.refused:
            self._tell("alone", why=self._core.refused)
        if self._core.completed != self._completed:
            self._completed = self._core.completed
            self._tell("completed", yes=self._completed)
        for effect in effects:
            match effect:
                case ToLighthouse(message):
                    self._sockets.send_to_lighthouse(message)
                case ToWorker(incarnation, message):
                    self._sockets.send_to_worker(incarnation, message)
                case TellWorkers(job, message):
                    self._sockets.send_to_job(job, message)
                case Remember(job) if job in self._core.node.jobs:
                    self._records.write(JobRecord(self._core.node.jobs[job], ""))
                case StartWorker(_, _, incarnation):
                    self._tell("start", incarnation=incarnation)
                case WatchWorker():
                    if self._process is not None:
                        self._process.watch.arm()
                case SignalWorker(_, _, incarnation, signum):
                    self._signal(incarnation, signum)
                case EndWorker(_, incarnation, grace):
                    self._spawn(self._end(incarnation, grace))
                case StopJobHere():
                    self._spawn(self._stop(effect))

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _signal(self, incarnation: str, signum: int) -> None:
        process = self._process
        if process is not None and process.incarnation == incarnation:
            with contextlib.suppress(ProcessLookupError):
                pidfd_send_signal(process.pidfd, signum)

    async def _end(self, incarnation: str, grace: float) -> None:
        if grace:
            self._signal(incarnation, signal.SIGTERM)
            await asyncio.sleep(grace)
        self._signal(incarnation, signal.SIGKILL)

    async def _stop(self, order: StopJobHere) -> None:
        self._tell("stopped", code=ABORT_EXIT_CODE)
        if self._process is None:
            return
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._ended.wait(), order.patience)
        if self._process is not None:
            await self._end(self._process.incarnation, order.grace)

    # --- time ----------------------------------------------------------------------------------------------

    def _look(self) -> float:
        process = self._process
        if process is not None:
            self._finder.look(self._job, process.incarnation, process.pid, process.watch)
        self._name_wait()
        self._look_for_lighthouse()
        self._look_for_other_ranks()
        return HANG_INTERVAL

    def _name_wait(self) -> None:
        """Warns once in each long stall about what the ranks wait for. With daemons, ``seamark run`` does this."""
        group = self._own_lighthouse.core.groups.get(self._job) if self._own_lighthouse is not None else None
        wait = group.quorum.stalls.shown if group is not None else None
        if wait is not None and not self._has_named_wait:
            limit = f"{wait.restarts_in:.0f} s more ({wait.setting} sets the limit)"
            how_long = limit if wait.restarts_in >= 0 else "without a limit"
            log.warning("no progress for %.0f s: %s. Seamark waits %s", wait.waited_for, wait.text, how_long)
        self._has_named_wait = wait is not None

    def _look_for_other_ranks(self) -> None:
        """Tells the monitor when no other rank needs this rank's lighthouse and TCPStore any more."""
        if self._own_lighthouse is None or not self._gone:
            return
        core = self._own_lighthouse.core
        group = core.groups.get(self._job)
        now = time.monotonic()
        others = [node for node in core.nodes.nodes.values() if node.name != self._core.node.name]
        if (group is not None and group.over) or all(now - node.last_beat > LEFT for node in others):
            self._tell("over")

    def _look_for_lighthouse(self) -> None:
        heard = self._sockets.lighthouse_heard_at
        silent = self._loop.time() - (self._began if heard is None else heard)
        if not self._settings.hosted or self._core.completed:
            # A lighthouse elsewhere comes back, and a completed job needs none.
            return
        if silent > (FIRST_WORD if heard is None else SILENCE):
            why = f"no message from the lighthouse at {self._settings.lighthouse} for {silent:.0f} s: is rank 0 gone?"
            self._tell("alone", why=why)


async def serve(settings: Settings, monitor: socket.socket) -> None:
    """Runs the local agent until the monitor exits.

    Raises:
        zmq.ZMQError: an address is in use.
        NotThisHostError: the configured address does not belong to this host.
        KeysError: the cluster's keys can't be used.
        StateError: there is no directory for sockets.
    """
    key = client_key()
    context: zmq.Context[Any] = zmq.Context()
    directory = Path(settings.directory or tempfile.mkdtemp(prefix="", dir=run_directory()))
    keep_from_cleaners(directory)
    lighthouse = authenticator = None
    try:
        if settings.serves:
            authenticator = Authenticator(context, key, Path(keys_directory())) if key is not None else None
            lighthouse = LighthouseShell(
                context, settings.lighthouse, settings.events, settings.serves, authenticator=authenticator
            )
        agent = LocalAgent(context, settings, monitor, directory, lighthouse, key)
        await agent.start()
        await agent.left.wait()
        await agent.close()
    finally:
        if lighthouse is not None:
            lighthouse.close()
        if authenticator is not None:
            authenticator.close()
        shutil.rmtree(directory, ignore_errors=True)
        context.destroy(linger=0)


def main() -> None:
    """Entry point."""
    logs.configure("companion", "warning", "text")
    # The monitor handles the signals of the terminal and the scheduler.
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    settings = msgspec.json.decode(sys.argv[2], type=Settings)
    monitor = socket.socket(fileno=int(sys.argv[1]))
    try:
        asyncio.run(serve(settings, monitor))
    except zmq.ZMQError as error:
        where = f"{settings.lighthouse} or {settings.events}"
        sys.stderr.write(f"seamark: can't listen on {where} ({error.strerror}): {ANOTHER_PORT}\n")
        sys.exit(CONFIGURATION)
    except (NotThisHostError, KeysError, StateError) as error:
        sys.stderr.write(f"seamark: {error}\n")
        sys.exit(CONFIGURATION)


if __name__ == "__main__":
    main()
