"""``seamark leave``: stops this host's daemons but not its workers, so that the host can join another head."""

from __future__ import annotations

import time
from pathlib import Path

import click
import psutil

from seamarkd.agent.host.state_directory import keep_for
from seamarkd.cli.options import config_option
from seamarkd.cli.suite.programs import POLL, locked_run_directory, running_settings, settings_of_running
from seamarkd.cli.suite.supervisor import NotRunningError, Supervisor, runs, supervisor_of
from seamarkd.config.default_suite import lasting_name
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo

HEAD_TIMEOUT = 8.0
"""Seconds to wait until the former head has ended. If it saw this node go, it would restart the node's jobs."""
END_TIMEOUT = 20.0


@click.command()
@click.option(
    "--for",
    "head",
    metavar="ADDRESS",
    help="The new coordinator's address. If the daemons already use it, nothing changes.",
)
@config_option
def leave(head: str | None, config: Path | None) -> int:
    """Stops the daemons of this host. Its workers keep running, and the next seamark up takes them over.

    Use this to move a host to another head. Run it on all hosts at the same time, as scripts/cluster-up.sh does.
    Otherwise the former head considers the departed hosts lost and restarts their jobs.

    \b
    Example:
      seamark leave --for tcp://gpu-02:29712
    """
    settings = settings_of_running(config)
    with locked_run_directory(settings), supervisor_of(settings) as supervisor:
        try:
            running = running_settings(supervisor)
            programs = supervisor.programs()
        except NotRunningError:
            return 0
        former = running.coordinator.address
        if former == head:
            return 0
        if head and former.startswith("ipc://"):
            raise CommandError("a single-host cluster runs here: end it and its jobs with seamark down")
        if all(program.group != "coordinator" for program in programs):
            _wait_for_end(former)
        _end_daemons(supervisor)
        if head:
            names = [lasting_name(address, running.run_directory) for address in (former, head)]
            for instance in range(sum(program.group == "agent" for program in programs)):
                keep_for(running.state_directory, running.node_of(instance), *names)
        echo(f"left the head at {former}; the workers keep running")
    return 0


def _wait_for_end(coordinator: str) -> None:
    deadline = time.monotonic() + HEAD_TIMEOUT
    while accepts_connections(coordinator) and time.monotonic() < deadline:
        time.sleep(POLL)


def _end_daemons(supervisor: Supervisor) -> None:
    """Stops supervisord and the daemons, leaving the workers running. Raises CommandError if a daemon stays alive."""
    supervisord = psutil.Process(supervisor.pid())
    daemons = supervisord.children()
    # When supervisord dies, the daemons exit as for a restart and the workers go on. An orderly shutdown would end
    # the workers, too.
    supervisord.kill()
    deadline = time.monotonic() + END_TIMEOUT
    while (left := [process for process in (supervisord, *daemons) if runs(process)]) and time.monotonic() < deadline:
        time.sleep(POLL)
    if left:
        raise CommandError(
            f"these daemons did not exit: {', '.join(f'{process.name()}, pid {process.pid}' for process in left)}"
        )
