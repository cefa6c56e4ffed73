"""What all daemons share: options, signals and exit codes.

SIGTERM means that the host shuts down, SIGHUP that only this daemon is restarted. A daemon ends with its supervisord,
so that the next supervisord finds the addresses free.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn, Protocol

import click
import zmq

from seamark._base import open_files
from seamark._base.container_init import fork_below_init
from seamark._base.scheduling import be_prompt
from seamarkd.config.addresses import addresses_of
from seamarkd.config.directories import keep_from_cleaners
from seamarkd.config.loading import load
from seamarkd.config.metrics_address import metrics_endpoint_of
from seamarkd.config.settings import LOG_FORMATS, LOG_LEVELS, Settings, SettingsError
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, FAILED, SUCCEEDED, TERMINATED, USAGE
from seamarkd.metrics.page import MetricsPage
from seamarkd.metrics.reading import Finish
from seamarkd.runtime import channel, logs
from seamarkd.runtime.echo import echo
from seamarkd.runtime.leadership import Leadership
from seamarkd.runtime.own_names import wait_for_names

log = logging.getLogger(__name__)

PR_SET_PDEATHSIG = 1
START_RETRY = 1.0
"""Seconds that a head daemon waits after a failed start before it exits and supervisord restarts it."""
TRANSIENT = (zmq.ZMQError, SettingsError, StateError, PermissionError)
"""Startup errors that a daemon with leader election retries.

Other daemons exit permanently on these errors, because the user sees the message.
"""


class Served(Protocol):
    """A running daemon."""

    async def leave(self) -> int:
        """Stops everything that the daemon manages, for a host shutdown. Returns the exit code."""

    async def close(self) -> None:
        """Stops only the daemon, for a restart. The workers keep running."""

    def measure(self) -> Finish:
        """The values of the daemon's metrics."""


Start = Callable[[zmq.Context[Any]], Awaitable[Served]]


def options[F: Callable[..., Any]](function: F) -> F:
    for option in (
        click.option(
            "--log-format", type=click.Choice(LOG_FORMATS, case_sensitive=False), help="The format of the log lines."
        ),
        click.option(
            "--log-level",
            type=click.Choice(LOG_LEVELS, case_sensitive=False),
            help="The minimum severity of messages to log.",
        ),
        click.option(
            "--insecure",
            is_flag=True,
            help="Accept connections from other machines without keys and without encryption.",
        ),
        click.option(
            "--config", type=click.Path(path_type=Path), help="The configuration file. Default: $SEAMARK_CONFIG."
        ),
    ):
        function = option(function)
    return function


def settings(
    config: Path | None, insecure: bool, log_level: str | None, log_format: str | None, flags: Mapping[str, object]
) -> Settings:
    """The settings of this daemon, from the common options and its own ``flags``, which are given by key."""
    common = {"log.level": log_level, "log.format": log_format, "security.insecure": True if insecure else None}
    return load(config, os.environ, {**common, **flags})


def run(
    role: str, chosen: Settings, start: Start, leadership: Leadership | None = None, *, instance: int = 0
) -> NoReturn:
    """Runs the daemon until a signal ends it, and exits. With a ``leadership`` it starts to serve when it leads.

    ``instance`` is the number of an agent on its host.
    """
    be_prompt()
    open_files.raise_limit()
    logs.configure(role, chosen.log.level, chosen.log.format)
    if "SUPERVISOR_ENABLED" in os.environ:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGHUP, 0, 0, 0)
        if not _supervised():
            log.error("supervisord ended while this %s started, so the %s ends, too", role, role)
            sys.exit(SUCCEEDED)
    try:
        keep_from_cleaners(chosen.run_directory)
        # With several heads, this head's name is already resolved, and the others' names may not resolve.
        names = addresses_of(chosen)[role] if leadership is None else []
        page = metrics_endpoint_of(chosen, role, instance)
        code = asyncio.run(_serve(role, names, start, leadership, page))
    except zmq.ZMQError as error:
        log.error("can't listen: %s: is another %s running? Run seamark doctor", error.strerror, role)
        code = CONFIGURATION
    except (SettingsError, StateError, PermissionError) as error:
        for line in str(error).splitlines():
            log.error("%s", line)
        code = CONFIGURATION
    sys.exit(code)


def _supervised() -> bool:
    # If the parent ends before prctl(), there is no signal.
    try:
        return b"supervisord" in Path(f"/proc/{os.getppid()}/cmdline").read_bytes()
    except OSError:
        return False


def main(command: click.Command) -> NoReturn:
    """Runs a daemon's command line; an error becomes a message and an exit code."""
    fork_below_init()
    # The imported modules stay, so the garbage collector need not search them.
    gc.freeze()
    try:
        command.main(standalone_mode=False)
    except click.UsageError as error:
        error.show()
        sys.exit(USAGE)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except SettingsError as error:
        echo(*str(error).split("\n"), err=True)
        sys.exit(CONFIGURATION)
    sys.exit(SUCCEEDED)


async def _serve(
    role: str, addresses: list[str], start: Start, leadership: Leadership | None, page: tuple[str, int] | None
) -> int:
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[int] = loop.create_future()

    def end(signum: int) -> None:
        # A second signal changes nothing.
        if not ended.done():
            ended.set_result(signum)

    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(signum, end, signum)
    metrics = MetricsPage(role, *page) if page is not None else None
    await wait_for_names(addresses, ended)
    if leadership is not None and not ended.done():
        await leadership.win(ended)
        channel.guard(leadership.check)
        if ended.done():
            leadership.release()
    if ended.done():
        return SUCCEEDED if ended.result() == signal.SIGHUP else TERMINATED
    context: zmq.Context[Any] = zmq.Context()
    try:
        try:
            served = await start(context)
        except BaseException as error:
            if leadership is None:
                raise
            # Another head may be able to start.
            leadership.release()
            if not isinstance(error, TRANSIENT):
                raise
            why = f"can't listen: {error.strerror}" if isinstance(error, zmq.ZMQError) else error
            log.error("%s; this %s starts again in %g s", why, role, START_RETRY)
            await asyncio.sleep(START_RETRY)
            return FAILED
        if leadership is not None:
            leadership.serves()
        if metrics is not None:
            metrics.measure = served.measure
        log.info("%s started", role, extra={"pid": os.getpid()})
        received = await ended
        log.info("%s ends after %s", role, signal.Signals(received).name)
        if received == signal.SIGHUP:
            await served.close()
            return SUCCEEDED
        return await served.leave()
    finally:
        context.destroy(linger=0)
