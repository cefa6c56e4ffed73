"""Runs all three daemons in the process of ``seamark run --standalone``.

They are the same as under supervisord, but share an event loop in one thread, and listen on unix sockets in a private
directory. Only the database and the logs remain afterwards. If the process is killed, the keepers end the workers at
once. The next run of the same name waits for that, and marks the killed job as failed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, Self

import zmq

from seamark._base.environment import save_timeout
from seamark._base.system_calls import why_unsupported
from seamark.protocol.messages import JobSpec
from seamark.protocol.sockets import IPC_PATH_LIMIT
from seamarkd.agent.health import HealthChecks
from seamarkd.agent.host.leftovers import Leftovers, keepers
from seamarkd.agent.host.log_limits import LogLimits
from seamarkd.agent.host.state_directory import JobRecords
from seamarkd.agent.shell import AgentShell
from seamarkd.common.host_clock import this_clock
from seamarkd.common.jobs import ENDED
from seamarkd.config.directories import keep_from_cleaners, private, run_directory
from seamarkd.config.settings import AgentSettings
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.job import on_clock, over
from seamarkd.coordinator.shell import CoordinatorShell
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.errors import StateError
from seamarkd.lighthouse.shell import LighthouseShell
from seamarkd.runtime.unexpected import report_unexpected
from seamarkd.standalone_jobs import ADDRESS_FILE, lighthouse_address_of, run_directory_of

EPOCH = 1
"""The daemons are never restarted, so that their epoch does not change."""
STOP_TIMEOUT = 30.0
LAST_GRACE = 15.0
"""Seconds between SIGTERM and SIGKILL for workers that remain at the end, for instance because a full disk prevented
the coordinator from stopping their job."""
BEAT_INTERVAL = 1.0
"""Longer than in a suite: lighthouse and workers share the only node, and heartbeats take processor time from
training."""
LONGEST_SOCKET = "12345678/keeper-123456"
"""The longest path of a socket in the run directory."""
KEEPERS_TIMEOUT = 5.0
"""Seconds to wait for the keepers of a killed run, beyond the time that they need after SIGTERM."""
POLL = 0.1


class Standalone:
    """The daemons for one job; they run during the ``with`` block.

    Args:
        state: the job's directory, created if missing.
        spec: the job.
        agent: has the health checks.

    Raises:
        DatabaseFileError: another run uses the directory.
        StateError: the run directory's path is too long, workers of a killed run don't end, or this host lacks a
            system call.
    """

    def __init__(self, state: Path, spec: JobSpec, agent: AgentSettings) -> None:
        if why := why_unsupported():
            raise StateError(why)
        self._state = private(state)
        self._spec = spec
        self._agent = agent
        base = run_directory()
        keep_from_cleaners(base)
        if len(os.fsencode(base / LONGEST_SOCKET)) > IPC_PATH_LIMIT:
            raise StateError(
                f"{base}: the paths of sockets in it would have more than {IPC_PATH_LIMIT} bytes: "
                "set XDG_RUNTIME_DIR to a directory with a shorter path"
            )
        self._run = Path(tempfile.mkdtemp(prefix="", dir=base))
        self.coordinator = f"ipc://{self._run}/coordinator"
        self._loop = asyncio.new_event_loop()
        self._stopping: asyncio.Event | None = None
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
        if self._stopping is not None:
            self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(STOP_TIMEOUT + save_timeout(self._spec.env))

    def _main(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        except BaseException as error:
            self._error = error
        finally:
            self._loop.close()
            shutil.rmtree(self._run, ignore_errors=True)
            self._serving.set()

    async def _serve(self) -> None:
        self._stopping = asyncio.Event()
        context: zmq.Context[Any] = zmq.Context()
        lighthouse_address = lighthouse_address_of(self.coordinator)
        events_address = f"ipc://{self._run}/events"
        try:
            database = Database(self._state / "manifest.db", standalone=True)
            await self._clean_up_killed_run(database)
            lighthouse = LighthouseShell(
                context, lighthouse_address, events_address, EPOCH, beat_interval=BEAT_INTERVAL
            )
            coordinator = CoordinatorShell(context, self.coordinator, lighthouse_address, events_address, database)
            coordinator.core.cluster.standalone = True
            # The daemons share the loop, and whatever they do concerns the only job.
            report_unexpected("a daemon", lambda _, why: coordinator.failed(self._state.name, why))
            agent = AgentShell(
                context,
                node=socket.gethostname(),
                slots=self._spec.nproc_per_node,
                run_directory=self._run,
                lighthouse=lighthouse_address,
                events=events_address,
                coordinator=self.coordinator,
                host="127.0.0.1",
                epoch=EPOCH,
                linger=0.0,
                stdin=True,
                health=HealthChecks.of(self._agent, self._state, self._run),
                logs=LogLimits(jobs_directory=str(self._state.parent)),
            )
            await agent.start()
            address = self._state / ADDRESS_FILE
            address.write_text(self.coordinator)
            self._serving.set()
            await self._stopping.wait()
            await agent.shut_down(LAST_GRACE)
            await coordinator.close()
            lighthouse.close()
            address.unlink()
        finally:
            context.destroy(linger=0)

    async def _clean_up_killed_run(self, database: Database) -> None:
        """Waits for the workers of a killed run of the same name, and marks its job as failed.

        The database can be opened only once, so no other run of this name is alive.
        """
        address = self._state / ADDRESS_FILE
        old_run = run_directory_of(address)
        if old_run is not None:
            await self._wait_for_keepers(old_run)
            if old_run.parent == self._run.parent:
                JobRecords(old_run / "jobs").remove(self._state.name)
                shutil.rmtree(old_run, ignore_errors=True)
        address.unlink(missing_ok=True)
        now = time.monotonic()
        left = [on_clock(record, this_clock()) for record in database.jobs() if record.state not in ENDED]
        database.commit([Persist(over(record, now), ()) for record in left])

    async def _wait_for_keepers(self, old_run: Path) -> None:
        leftovers = Leftovers(f"ipc://{old_run}/agent", old_run, ())
        deadline = time.monotonic() + KEEPERS_TIMEOUT + leftovers.time_to_stop()
        while running := keepers(old_run):
            if time.monotonic() > deadline:
                raise StateError(
                    f"the last seamark run with the name {self._state.name} was killed, and its workers have not ended "
                    f"yet (keeper {running[0].process.pid}): try again in a minute, or choose another --name"
                )
            await asyncio.sleep(POLL)
        # Workers whose keeper was killed, too.
        await asyncio.to_thread(leftovers.stop, 0.0)
