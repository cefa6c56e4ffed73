"""``seamark-coordinator``: the coordinator as a daemon."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import click
import zmq

from seamarkd.common.one_account import user_name
from seamarkd.common.worker_exits import longest_stop
from seamarkd.config.addresses import check_database, heads_of
from seamarkd.config.validation import check_coordinator_access
from seamarkd.coordinator.shell import CoordinatorShell
from seamarkd.coordinator.storage.former_head import refuse_if_restored
from seamarkd.coordinator.storage.sqlite import Database, trouble
from seamarkd.coordinator.storage.store import Store
from seamarkd.errors import StateError
from seamarkd.exit_codes import FAILED, TERMINATED
from seamarkd.metrics.reading import Finish
from seamarkd.runtime import daemon
from seamarkd.runtime.guest_users import Guests
from seamarkd.runtime.key_authentication import Authenticator
from seamarkd.runtime.leadership import Leadership
from seamarkd.runtime.own_names import own_head
from seamarkd.runtime.unexpected import report_unexpected

log = logging.getLogger(__name__)

DISK_RETRY = 1.0
"""Seconds to wait before exiting, in order to be restarted, when the disk is full or read-only."""


class _Served:
    def __init__(
        self, shell: CoordinatorShell, authenticator: Authenticator | None, leadership: Leadership | None
    ) -> None:
        self._shell = shell
        self._authenticator = authenticator
        self._leadership = leadership

    def measure(self) -> Finish:
        return self._shell.measure()

    async def leave(self) -> int:
        if self._leadership is not None and self._leadership.has_standby:
            log.info("another head takes over: the jobs continue")
            await self._shell.close()
        else:
            jobs = self._shell.core.jobs.values()
            await self._shell.leave(max((longest_stop(job.spec.env) for job in jobs), default=0.0))
        self._close_authenticator()
        if self._leadership is not None:
            self._leadership.release()
        return TERMINATED

    async def close(self) -> None:
        await self._shell.close()
        self._close_authenticator()

    def _close_authenticator(self) -> None:
        if self._authenticator is not None:
            self._authenticator.close()


async def _open_database(path: Path) -> Database:
    """Opens the database. If the disk is full or read-only, the process ends with an exit code for a new try."""
    try:
        return Database(path)
    except StateError as error:
        why = trouble(path.parent)
        if not why:
            raise
        log.error("%s; %s; starts again in %g s", error, why, DISK_RETRY)
    await asyncio.sleep(DISK_RETRY)
    sys.exit(FAILED)


@click.command()
@click.option("--address", help="Listen on this address, as tcp://HOST:PORT; by default on a private socket.")
@daemon.options
def command(
    address: str | None, config: Path | None, insecure: bool, log_level: str | None, log_format: str | None
) -> None:
    """Run the coordinator: it starts jobs, restarts their workers, and records how they end.

    \b
    Examples:
      seamark-coordinator --config /etc/seamark/seamark.toml
      seamark-coordinator --log-format json
    """
    chosen = daemon.settings(config, insecure, log_level, log_format, {"coordinator.address": address})
    check_coordinator_access(chosen)
    check_database(chosen)
    url = chosen.coordinator.database
    own = own_head(chosen.coordinator.address, chosen.agent.host)
    leadership = None
    if url:
        epoch_file = chosen.state_directory / "coordinator.epoch"
        leadership = Leadership(url, "coordinator", own, heads_of(chosen), epoch_file)
        # A standby has all modules in memory.
        from seamarkd.coordinator.storage.postgres.database import PostgresDatabase

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        authenticator = Authenticator.of(context, chosen)
        database: Store
        if leadership is not None:
            database = await asyncio.to_thread(PostgresDatabase, url, leadership.epoch)
        else:
            path = chosen.state_directory / "coordinator.db"
            await refuse_if_restored(path, chosen.coordinator.copies)
            database = await _open_database(path)
        shell = CoordinatorShell(
            context,
            address=own,
            lighthouse=chosen.lighthouse.address,
            events=chosen.lighthouse.events,
            database=database,
            authenticator=authenticator,
            guests=Guests.of(chosen),
            copies=chosen.coordinator.copies,
        )
        shell.core.cluster.account = user_name(os.geteuid())
        report_unexpected("the coordinator", shell.failed)
        if leadership is not None:
            shell.core.heads = lambda: leadership.heads
            leadership.hears_nobody = partial(shell.core.all_silent, but=chosen.own_nodes)
        return _Served(shell, authenticator, leadership)

    daemon.run("coordinator", chosen, start, leadership)


def main() -> None:
    """Entry point."""
    daemon.main(command)
