"""``seamark down``: stops the jobs and the daemons of this host."""

from __future__ import annotations

import contextlib
import time
from functools import partial
from pathlib import Path

import click
import psutil

from seamark._protocol.interfaces import each_address
from seamark._protocol.messages import CoordinatorStatus, JobStatus, StatusRequest, StopJob
from seamarkd.agent.host.leftovers import without_agents
from seamarkd.cli.checks.config_mismatch import unix_addresses
from seamarkd.cli.options import config_option
from seamarkd.cli.records import Source, stored_jobs
from seamarkd.cli.sender import sender
from seamarkd.cli.suite.installation import forget
from seamarkd.cli.suite.programs import (
    DOWN_TIMEOUT,
    POLL,
    locked_run_directory,
    refuse_other_supervisor,
    settings_of_running,
)
from seamarkd.cli.suite.supervisor import (
    NotRunningError,
    Program,
    SocketRemovedError,
    Supervisor,
    SupervisorRefusedError,
    supervisor_of,
)
from seamarkd.common.jobs import ENDED
from seamarkd.config.addresses import connectable
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, UNREACHABLE
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, RefusedError, UnreachableError
from seamarkd.runtime.echo import echo


@click.command()
@click.option("--keep-jobs", is_flag=True, help="Do not end the jobs: they save, and continue after seamark up.")
@click.option("--no-save", is_flag=True, help="End the jobs without saving their latest snapshots as checkpoints.")
@click.option("--forget", "forgets", is_flag=True, help="Also remove what seamark up --save and --boot have written.")
@config_option
def down(keep_jobs: bool, no_save: bool, forgets: bool, config: Path | None) -> int:
    """Stops the daemons of this host. On the head, it first ends all jobs.

    If the coordinator does not answer, or has other keys, nothing is stopped. With --keep-jobs the daemons are stopped
    anyway.

    \b
    Examples:
      seamark down                 ends the jobs, then the daemons
      seamark down --keep-jobs     before a reboot or an upgrade: the jobs continue after the next seamark up

    \b
    Exit codes:
      0    the daemons are stopped, or none ran
      1    a daemon does not end, or seamark up has not started the daemons
      2    the coordinator runs and does not answer
      78   a setting, file or directory can't be used, or the coordinator has other keys
    """
    if keep_jobs and no_save:
        raise click.UsageError("--keep-jobs saves the jobs, so --no-save contradicts it: remove one of them")
    settings = settings_of_running(config)
    with locked_run_directory(settings) as run, supervisor_of(settings) as supervisor:
        try:
            coordinators = [program for program in supervisor.programs() if program.group == "coordinator"]
            if not keep_jobs and coordinators:
                _end_jobs(settings, coordinators[0], no_save=no_save)
            elif not keep_jobs and settings.guest:
                with contextlib.suppress(UnreachableError):  # the jobs end with the agent
                    _stop_all(settings, no_save=no_save)
            elif coordinators and len(each_address(settings.coordinator.address)) == 1:
                _suspend_jobs(supervisor, coordinators[0], settings)
            pid = supervisor.shut_down_and_wait(DOWN_TIMEOUT)
            result = f"stopped: supervisord, pid {pid}, and its programs"
        except NotRunningError:
            refuse_other_supervisor(run)
            result = ""
        # Ranks without an agent: their daemons were killed, or have lost all their files.
        jobs: set[str] = set()
        for orphans in without_agents(run):
            jobs |= orphans.stop()
        if jobs:
            result = result or "no daemon is running"
            result += f"; stopped jobs without a daemon, which the next seamark up continues: {', '.join(sorted(jobs))}"
        echo(result or "nothing is running")
    if forgets:
        forget(stop=True)
    return 0


def _suspend_jobs(supervisor: Supervisor, coordinator: Program, settings: Settings) -> None:
    """Stops the only head's coordinator, which makes the ranks on all hosts save at once.

    supervisord would stop this host's agent first, and the coordinator would restart its jobs on the other hosts.
    """
    # The coordinator may have ended. Without supervisord's socket, the jobs save when their agents stop.
    with contextlib.suppress(SupervisorRefusedError, SocketRemovedError):
        supervisor.stop(coordinator)
        _name_saved_steps(settings)


def _name_saved_steps(settings: Settings) -> None:
    """Prints what the jobs of a stopped coordinator have saved, if its database can be read."""
    source = Source(settings.state_directory / "coordinator.db", url=settings.coordinator.database)
    with contextlib.suppress(OSError, RefusedError, SettingsError, StateError):
        for record in stored_jobs(source):
            if record.state not in ENDED:
                disks = record.disks.items()
                saves = [f"step {disk.step} in {name}" for name, disk in disks if name and disk.step >= 0]
                saved = f"; the newest saved state is {saves[-1]}" if saves else ""
                echo(f"job {record.spec.name} continues after the next seamark up{saved}")


def _end_jobs(settings: Settings, coordinator: Program, *, no_save: bool) -> None:
    """Ends all running jobs, and waits for them.

    Raises:
        CommandError: the coordinator runs but can't be queried. Stopping it would leave its jobs running.
    """
    try:
        _stop_all(_settings_of(coordinator) or settings, no_save=no_save)
    except (UnreachableError, RefusedError, SettingsError) as error:
        if coordinator.state != "RUNNING":
            echo(f"{error}: its jobs are not stopped")
            return
        raise CommandError(
            f"{error}\nThe daemons were not stopped, because jobs may be running that can't be ended. "
            "To stop the daemons without ending the jobs: seamark down --keep-jobs",
            UNREACHABLE if isinstance(error, UnreachableError) else CONFIGURATION,
        ) from None


def _settings_of(coordinator: Program) -> Settings | None:
    """Returns the running coordinator's settings, or None if they can't be read.

    They can differ from this command's, because the file may have changed or ``cluster-up.sh`` may have set them.
    """
    try:
        environ = psutil.Process(coordinator.pid).environ()
        settings = load(None, environ, {})
        sockets = unix_addresses(coordinator.pid)
        if not sockets or settings.coordinator.address in sockets:
            return settings
        return load(None, environ, {"coordinator.address": min(sockets)})
    except (psutil.Error, SettingsError):
        return None


def _stop_all(settings: Settings, *, no_save: bool) -> None:
    with DaemonClient(connectable(settings.coordinator.address), settings.key("operator")) as coordinator:

        def running() -> list[str]:
            """The jobs that this user may end: in a shared cluster, a guest's own."""
            known = coordinator.ask(StatusRequest, CoordinatorStatus, ANSWER_TIMEOUT)
            mine = (job for job in known.jobs if settings.guest in ("", known.users.get(job.job)))
            return [job.job for job in mine if job.state not in ENDED]

        jobs = running()
        for job in jobs:
            echo(f"stopping job {job}")
            request = partial(StopJob, job=job, reason=f"seamark down ({sender()})", no_save=no_save)
            coordinator.ask(request, JobStatus, ANSWER_TIMEOUT)
        deadline = time.monotonic() + DOWN_TIMEOUT
        while jobs and time.monotonic() < deadline:
            time.sleep(POLL)
            jobs = running()
