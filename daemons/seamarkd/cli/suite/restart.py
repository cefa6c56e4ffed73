"""``seamark restart``: replaces the daemons of one role on this host."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

import click

from seamarkd.cli.options import config_option
from seamarkd.cli.suite.programs import (
    POLL,
    failure_of,
    locked_run_directory,
    refuse_other_supervisor,
    running_settings,
    settings_of_running,
)
from seamarkd.cli.suite.supervisor import NotRunningError, Program, Supervisor, supervisor_of
from seamarkd.common.one_account import user_name
from seamarkd.config.addresses import addresses_of
from seamarkd.config.loading import configured_keys, load
from seamarkd.config.running import START_AGAIN, kept_settings
from seamarkd.config.settings import ROLES, SettingsError
from seamarkd.config.shared_suite import owner_of
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo

RESTART_TIMEOUT = 15.0


@click.command()
@click.argument("role", type=click.Choice(ROLES))
@config_option
def restart(role: str, config: Path | None) -> int:
    """Restarts the daemons of a role on this host. The jobs continue.

    \b
    Example:
      seamark restart coordinator
    """
    settings = settings_of_running(config)
    with locked_run_directory(settings) as run, supervisor_of(settings) as supervisor:
        try:
            programs = [program for program in supervisor.programs() if program.group == role]
            if not programs and settings.guest:
                owner = user_name(owner_of(settings.coordinator.address))
                raise CommandError(f"only {owner} can restart the {role} of the shared cluster")
            if not programs:
                raise CommandError(f"this host runs no {role}")
            # The new daemon gets supervisord's environment, which may name other addresses than this command's.
            with suppress(NotRunningError):
                settings = running_settings(supervisor)
            for program in programs:
                supervisor.restart(program)
                new = _wait_for_successor(supervisor, program, addresses_of(settings)[role])
                echo(f"{program.name:<12} pid {program.pid} -> {new.pid}")
        except NotRunningError:
            refuse_other_supervisor(run)
            raise CommandError("no daemon is running: seamark up starts the daemons") from None
    with suppress(SettingsError):  # the cluster was started with --insecure
        if kept := kept_settings(load(config, os.environ, {}), configured_keys(config, os.environ, {})):
            echo(f"seamark: {kept}: {START_AGAIN}", err=True)
    return 0


def _wait_for_successor(supervisor: Supervisor, old: Program, addresses: list[str]) -> Program:
    deadline = time.monotonic() + RESTART_TIMEOUT
    while True:
        # Without supervisord's socket, a program that is being restarted is missing from the list.
        program = next((p for p in supervisor.programs() if p.full_name == old.full_name), old)
        if program.state == "RUNNING" and program.pid != old.pid and all(map(accepts_connections, addresses)):
            return program
        if program.ended or time.monotonic() > deadline:
            raise failure_of(program, RESTART_TIMEOUT)
        time.sleep(POLL)
