"""Helpers shared by ``seamark up``, ``down`` and ``restart`` for managing the daemons under supervisord."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

import seamarkd
from seamark._base import files
from seamark._protocol.default_addresses import own_addresses
from seamarkd.cli.suite.supervisor import NotRunningError, Program, Supervisor
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.exit_codes import CONFIGURATION, FAILED
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.errors import CommandError

POLL = 0.05
DOWN_TIMEOUT = 210.0
"""Seconds to wait for supervisord to shut down.

It stops the agents, the coordinator and the lighthouse in sequence, in up to 80, 80 and 40 s (``stopwaitsecs``).
"""
LOCK_TIMEOUT = 30.0
"""Seconds that a command waits for another one that starts or stops daemons."""
LOG_LINES = 10
ORPHANS_END = 5.0
"""Seconds in which the daemons end after their supervisord was killed."""
OTHER_SUPERVISOR = (
    "the daemons of this host run, but seamark up has not started them: use the supervisorctl of their supervisord, or "
    "whatever else has started them"
)


def settings_of_running(config: Path | None) -> Settings:
    """Loads the settings for a running cluster. Allows insecure addresses, since it may use ``up --insecure``."""
    return load(config, os.environ, {"security.insecure": True})


def running_settings(supervisor: Supervisor) -> Settings:
    """The settings that the daemons of this supervisord read. Its environment may differ from this command's.

    Raises:
        NotRunningError: supervisord is not running, or its settings are invalid.
    """
    try:
        environ = psutil.Process(supervisor.pid()).environ()
        return load(None, {**environ, "SUPERVISOR_ENABLED": "1"}, {"security.insecure": True})
    except (psutil.NoSuchProcess, SettingsError) as error:
        raise NotRunningError(str(error)) from None


def refuse_other_supervisor(run: Path) -> None:
    """Raises a CommandError if daemons listen in the run directory. Call it if their supervisord was not found."""
    sockets = [*own_addresses(run).values(), *(f"ipc://{path}" for path in run.glob("agent-*/agent"))]
    deadline = time.monotonic() + ORPHANS_END
    while any(map(accepts_connections, sockets)):
        if time.monotonic() > deadline:
            raise CommandError(OTHER_SUPERVISOR)
        time.sleep(POLL)


def conf_directory() -> Path:
    """The directory of supervisord.conf: in the checkout, else in the installation."""
    for directory in (Path(str(seamarkd.__file__)).parents[2] / "conf", Path(sys.prefix) / "share/seamark/conf"):
        if (directory / "supervisord.conf").is_file():
            return directory
    raise CommandError("supervisord.conf was not found: install Seamark again", CONFIGURATION)


@contextlib.contextmanager
def locked_run_directory(settings: Settings) -> Iterator[Path]:
    """Yields the run directory while holding a lock that excludes a concurrent ``up``, ``down`` or ``restart``.

    Waits for the lock, because at boot systemd retries ``seamark up`` until it succeeds.

    Raises:
        CommandError: a directory can't be used, or another command keeps the lock.
    """
    try:
        run, _, _ = settings.run_directory, settings.state_directory, settings.log_directory
        lock = os.open(run / "suite.lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise CommandError(f"a directory can't be used: {error}", CONFIGURATION) from None
    try:
        deadline = time.monotonic() + LOCK_TIMEOUT
        while files.lock(lock) == "held":
            if time.monotonic() > deadline:
                raise CommandError(f"another seamark up, down or restart is running in {run}: wait until it ends")
            time.sleep(POLL)
        yield run
    finally:
        os.close(lock)


def failure_of(program: Program, timeout: float) -> CommandError:
    """Returns an error that explains why a program did not start within ``timeout`` seconds, with its log tail."""
    code = CONFIGURATION if program.state == "EXITED" and program.exitstatus == CONFIGURATION else FAILED
    if program.state == "EXITED":
        what = f"exited with code {program.exitstatus}"
    elif program.state == "RUNNING":
        what = f"(pid {program.pid}) crashes repeatedly, or does not answer within {timeout:g} s"
    else:
        return CommandError(
            f"{program.name} is {program.state}: {program.spawnerr or 'it does not keep running'}", code
        )
    try:
        lines = Path(program.log).read_text(errors="replace").splitlines()[-LOG_LINES:]
    except OSError:
        lines = []
    text = "\n".join([f"{program.name} {what}; the end of {program.log}:", *(f"  {line}" for line in lines)])
    return CommandError(text, code)
