"""Starts a job's TCPStore service, and chooses its ports.

A job gets a pair of ports: MASTER_PORT for its script, and MASTER_PORT + 2 for the store. They lie below the range from
which the kernel takes ports for outgoing connections. In that range any client of the host could take a port that was
free a moment ago.
"""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from seamark.environment import ADDRESS, JOB, STORE_OFFSET
from seamark.protocol.messages import StoreAddress
from seamarkd.agent.actions.exits import Exits
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessHandle, ProcessInfo, was_killed
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.keepers import Keepers
from seamarkd.agent.actions.running_jobs import AgentContext, other_logs
from seamarkd.agent.rules.effects import StartStore

LOWEST = 20_000
TRIES = 64


class StoreStarter:
    """Starts the TCPStore services of one node.

    Args:
        context: the agent's shared parts.
        keepers: start the processes.
        exits: watches processes whose keeper is gone.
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
        """Has the keeper start the store on a free pair of ports."""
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
        _, store_log = other_logs(spec)
        for port in [again] if again else candidates(self._host, order.fixed):
            try:
                return await keeper.start_store(
                    order.incarnation,
                    host=self._host,
                    port=port + STORE_OFFSET,
                    env=spec.env | {ADDRESS: self._address, JOB: order.job},
                    log=str(store_log),
                )
            except KeeperError as error:
                if error.code != "port_in_use":
                    raise
        raise PortsTaken(order.fixed, self._host)


class PortsTaken(Exception):
    """No pair of ports is free."""

    def __init__(self, fixed: int, host: str) -> None:
        if fixed:
            super().__init__(
                f"port {fixed} or {fixed + STORE_OFFSET} on {host} is in use (MASTER_PORT and the job's store): "
                "choose another --master-port, or leave it out to have a free pair chosen"
            )
        else:
            super().__init__(f"no free pair of ports from {LOWEST} on was found on {host}")


def candidates(host: str, fixed: int) -> Iterator[int]:
    """Values of MASTER_PORT to try, in order; only ``fixed`` if the user asked for it."""
    if fixed:
        ports = [fixed]
    else:
        ceiling = _lowest_ephemeral() - STORE_OFFSET - 1
        ports = random.sample(range(LOWEST, ceiling), min(TRIES, ceiling - LOWEST))
    for port in ports:
        if _is_free(host, port) and _is_free(host, port + STORE_OFFSET):
            yield port


def _lowest_ephemeral() -> int:
    return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])


def _is_free(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError:
            return False
    return True
