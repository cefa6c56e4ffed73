"""Starts a job's TCPStore service."""

from __future__ import annotations

import logging
import time

from seamark._base.environment import ADDRESS, JOB, STORE_OFFSET
from seamark._protocol.messages import StoreAddress
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle, ProcessInfo, was_killed
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.keepers import Keepers
from seamarkd.agent.actions.running_jobs import STORE_LOG, AgentContext
from seamarkd.agent.rules.effects import StartStore
from seamarkd.runtime.job_ports import LOWEST, candidates

log = logging.getLogger(__name__)


class StoreStarter:
    """Starts the TCPStore services of one node.

    Args:
        context: the agent's shared state.
        keepers: start the processes.
        exits: watches processes whose fork server is gone.
        host: the address under which other nodes reach this one.
        address: the agent's socket for workers.
    """

    def __init__(self, context: AgentContext, keepers: Keepers, exits: Exits, host: str, address: str) -> None:
        self._core, self._jobs, self._tasks, self._perform = context
        self._keepers = keepers
        self._exits = exits
        self._host = host
        self._address = address

    async def start(self, order: StartStore) -> None:
        """Has the fork server start the store on a free pair of ports."""
        again = self._core.node.jobs[order.job].master_port != 0
        detected_at = time.monotonic()
        running = connecting = None
        try:
            running = self._keepers.of(order.job)
            connecting = running.keeper
            handle = await self._listen(await connecting, order)
        except (KeeperError, PortsTaken, OSError) as error:
            if running is not None and running.keeper is not connecting and not running.ending:
                # The keeper was killed, and the next one knows of no store.
                self._tasks.spawn(self.start(order))
                return
            self._perform(self._core.stores.failed(order.job, str(error), killed=was_killed(error)))
            return
        running.store = order.incarnation
        running.set_store(handle)
        if running.keeper is not connecting:
            self._exits.watch_orphan(order.job, running, handle)
        if again:
            self._perform(self._core.stores.restarted(time.monotonic(), order.job, detected_at))
        else:
            self.listens(order.job, handle.process)

    def listens(self, job: str, process: ProcessInfo) -> None:
        """Reports that the store listens for the first time."""
        assert process.port is not None
        address = StoreAddress(self._host, process.port, process.incarnation)
        self._perform(self._core.stores.started(job, address, process.port - STORE_OFFSET))

    async def _listen(self, keeper: KeeperClient, order: StartStore) -> ProcessHandle:
        """Starts the store on the first free pair of ports."""
        spec = self._core.node.spec(order.job)
        again = self._core.node.jobs[order.job].master_port
        await self._jobs.directories.wait_for(spec.log_dir)
        store_log = self._jobs.output_of_service(order.job, STORE_LOG)
        for port in [again] if again else candidates(self._host, order.fixed):
            try:
                handle = await keeper.start_store(
                    order.incarnation,
                    host=self._host,
                    port=port + STORE_OFFSET,
                    env=spec.env | {ADDRESS: self._address, JOB: order.job},
                    log=store_log,
                )
            except KeeperError as error:
                if error.code != "port_in_use":
                    raise
                continue
            if order.fixed not in (0, port):
                pair = f"{order.fixed} or {order.fixed + STORE_OFFSET}"
                log.warning("seamark: port %s is not free on %s, so MASTER_PORT is %d", pair, self._host, port)
            return handle
        raise PortsTaken(again, self._host)


class PortsTaken(Exception):
    """Raised when no pair of ports is free for ``MASTER_PORT`` and the job's TCPStore."""

    def __init__(self, former: int, host: str) -> None:
        if former:
            super().__init__(f"another process has taken port {former + STORE_OFFSET} of the job's store on {host}")
        else:
            super().__init__(f"no free pair of ports from {LOWEST} on was found on {host}")
