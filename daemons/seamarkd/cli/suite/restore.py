"""``seamark restore``: makes this host the head from a copy of a lost coordinator's database."""

from __future__ import annotations

import contextlib
from pathlib import Path

import click

from seamark._base.shortening import listed
from seamark._protocol.interfaces import each_address
from seamarkd.cli.options import UserPath, config_option
from seamarkd.cli.suite.programs import locked_run_directory, settings_of_running
from seamarkd.cli.suite.supervisor import NotRunningError, Program, supervisor_of
from seamarkd.config.settings import USUAL_ROLES, Settings
from seamarkd.coordinator.storage.former_head import leave_note
from seamarkd.coordinator.storage.head_restore import Restored
from seamarkd.coordinator.storage.head_restore import restore as restore_copy
from seamarkd.exit_codes import CONFIGURATION
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo
from seamarkd.runtime.postgres import psycopg_or_advice


@click.command()
@click.argument("file", type=UserPath(path_type=Path))
@config_option
def restore(file: Path, config: Path | None) -> int:
    """Makes this host the head of a cluster whose head is lost.

    FILE is a copy of the coordinator's database, from the directory coordinator.copies. After the next seamark up, the
    coordinator asks the nodes which jobs run, and takes them over. With coordinator.database, FILE may also be the
    coordinator.db of a cluster that moves to PostgreSQL.

    \b
    Example:
      seamark restore /mnt/share/seamark/seamark-gpu-01-3f2a9c1d.newest.db

    \b
    Exit codes:
      0    the copy is in place; the next steps are printed
      1    a coordinator or lighthouse of this cluster still runs
      78   the file can't be used, or this host has jobs already
    """
    settings = settings_of_running(config)
    if settings.guest:
        raise CommandError("only the user of a shared cluster can restore it", CONFIGURATION)
    with locked_run_directory(settings):
        agent_runs = _refuse_running_head(settings)
        try:
            found = _restore(file, settings)
        except OSError as error:
            why = f"{error.filename or file}: {error.strerror}" if error.strerror else str(error)
            raise CommandError(why, CONFIGURATION) from None
    echo(f"jobs in the copy: {found.jobs}; not ended: {listed(found.living) or 'none'}")
    for problem in found.old_shards:
        echo(f"seamark: {problem}. Shards completed after the copy will be processed again", err=True)
    if why := leave_note(file):
        echo(f"seamark: {why}. The old head may start its jobs a second time: keep it off", err=True)
    address = settings.coordinator.address
    has_one_head = address.startswith("tcp://") and len(each_address(address)) == 1
    # A host that was a node of the suite has been told to start only an agent.
    starts_head = {"lighthouse", "coordinator"} <= set(settings.suite.roles or USUAL_ROLES)
    steps = [
        *(
            ["seamark leave    (the agent has to start again, with the head; its ranks keep running)"]
            if agent_runs
            else []
        ),
        *([f"make sure that {address} leads the agents on other hosts here"] if has_one_head else []),
        "seamark up" if starts_head else f"seamark up --roles {','.join(USUAL_ROLES)} --save",
        "seamark status    (after a minute it shows what became of each job)",
    ]
    echo("next steps:", *(f"  {number}. {step}" for number, step in enumerate(steps, 1)))
    if has_one_head:
        echo(
            f"If scripts/cluster-up.sh started the cluster, it does steps 1 to {len(steps) - 1}: write this host into "
            "the first",
            "line of HOSTFILE, remove the lost head there, and run the script again.",
        )
    return 0


def _restore(file: Path, settings: Settings) -> Restored:
    if not settings.coordinator.database:
        return restore_copy(file, settings.state_directory)
    psycopg_or_advice()
    from seamarkd.coordinator.storage.postgres.from_sqlite import import_database

    return import_database(file, settings.coordinator.database)


def _refuse_running_head(settings: Settings) -> bool:
    """Makes sure that the cluster has no head any more. Returns whether an agent runs here.

    Raises:
        CommandError: a coordinator or lighthouse runs.
    """
    programs: list[Program] = []
    with supervisor_of(settings) as supervisor, contextlib.suppress(NotRunningError):
        programs = [program for program in supervisor.programs() if program.pid]
    for program in programs:
        if program.group != "agent":
            raise CommandError(
                f"the {program.group} runs here (pid {program.pid}), so this host is the head already. To go back to "
                "the state of the copy, end the jobs and daemons first: seamark down"
            )
    for role, address in (("coordinator", settings.coordinator.address), ("lighthouse", settings.lighthouse.address)):
        if accepts_connections(address):
            raise CommandError(
                f"a {role} answers at {address}: two heads would disturb each other. End it first: seamark leave "
                "on its host; all ranks keep running"
            )
    return bool(programs)
