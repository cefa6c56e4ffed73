"""Gets the accounts for ``seamark report``: from the suite, or from this host's records if no suite runs."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import click

from seamark.protocol.messages import Report, ReportRequest
from seamarkd.cli.suite.programs import accepts_connections
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.directories import standalone_directory
from seamarkd.config.settings import Settings
from seamarkd.coordinator.storage.account_pages import page
from seamarkd.coordinator.storage.reader import open_read_only
from seamarkd.errors import StateError
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, RefusedError
from seamarkd.standalone_jobs import running_coordinator
from seamarkd.views.accounts import Accounts
from seamarkd.views.text import printable


def accounts_of(settings: Settings, since: float) -> Accounts:
    """The accounts of the suite. If it belongs on this host and does not run: its records, and the standalone jobs'.

    Raises:
        UnreachableError, RefusedError: the coordinator does not answer, or refuses.
    """
    address = connectable(settings.coordinator.address)
    if accepts_connections(address) or not on_loopback(address) or settings.coordinator.database:
        with DaemonClient(address, settings.key_for_questions()) as coordinator:
            return from_coordinator(coordinator, since)
    return from_this_host(settings.state_directory, since)


def from_this_host(state: Path, since: float) -> Accounts:
    """The records of a suite that does not run, and the standalone jobs'. Warns of those that can't be read."""
    found = Accounts(since, "no suite runs on this host: its records, and those of standalone jobs")
    for file in (state / "coordinator.db", *sorted(standalone_directory().glob("*/manifest.db"))):
        try:
            running = running_coordinator(file.parent)
            if running:
                with DaemonClient(running) as coordinator:
                    _add(found, from_coordinator(coordinator, since))
            elif file.exists():
                _add(found, _from_file(file, since))
        except (StateError, CommandError, RefusedError, OSError) as error:
            why = str(error).removeprefix(f"{file}: ")
            click.echo(f"seamark: the report is without {printable(f'{file}: {why}')}", err=True)
    return found


def from_coordinator(coordinator: DaemonClient, since: float) -> Accounts:
    """All parts of the coordinator's answer."""
    return _all_parts(
        lambda after: coordinator.ask(lambda number: ReportRequest(number, since, after), Report, ANSWER_TIMEOUT)
    )


def _from_file(file: Path, since: float) -> Accounts:
    with open_read_only(file) as records:
        return _all_parts(lambda after: page(ReportRequest(0, since, after), records, time.time()))


def _all_parts(ask: Callable[[str], Report]) -> Accounts:
    part = ask("")
    found = Accounts(part.since, "", part.times, part.faults)
    while part.following:
        part = ask(part.following)
        found.times += part.times
        found.faults += part.faults
    return found


def _add(accounts: Accounts, more: Accounts) -> None:
    accounts.since = more.since
    accounts.times += more.times
    accounts.faults += more.faults
