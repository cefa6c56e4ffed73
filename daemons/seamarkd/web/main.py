"""``seamark-web``: shows the cluster as a web page."""

from __future__ import annotations

import logging
import os
import socket
from pathlib import Path
from typing import Any

import click
import zmq

from seamark._base.hostnames import is_loopback
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.config.web_address import page_at, web_endpoint
from seamarkd.errors import StateError
from seamarkd.runtime import daemon
from seamarkd.runtime.echo import echo
from seamarkd.web.token import read_token

log = logging.getLogger(__name__)
NICENESS = 5
"""The nice increment of the web UI, so that it does not take CPU time from training."""


@click.command()
@click.option("--address", help="Address on which the web UI listens, HOST:PORT. Default: web.address.")
@click.option("--job", default="", metavar="NAME", help="Show this job, which runs without a cluster.")
@click.option("--link", is_flag=True, help="Print the login URL, which includes the token, and exit.")
@daemon.options
def command(
    address: str | None,
    job: str,
    link: bool,
    config: Path | None,
    insecure: bool,
    log_level: str | None,
    log_format: str | None,
) -> None:
    """Show the nodes, jobs, failures and logs of the cluster in a read-only web UI.

    Without a cluster, it shows the newest job that runs on this host, and the next one after that has ended. For a job
    on several hosts, start it on the master.

    On loopback, the cluster's owner needs no token, unless web.token_for_all is set. All others log in with the token
    that --link prints.

    \b
    Examples:
      seamark-web                            http://127.0.0.1:29720 on this host, also if the cluster already runs
      seamark-web --address 0.0.0.0:29720    for other hosts, with the token
      seamark-web --link                     the address for a browser on another host
      seamark up --roles lighthouse,coordinator,agent,web    run the web UI as a daemon of the cluster
    """
    chosen = daemon.settings(config, insecure, log_level, log_format, {"web.address": address})
    host, port = web_endpoint(chosen.web.address)
    token_for_all = chosen.web.token_for_all
    try:
        token = read_token(chosen.state_directory)
    except (StateError, PermissionError) as error:
        # After another exit code, supervisord would start the page again and again.
        raise SettingsError([str(error)]) from None
    if link:
        echo(f"{page_at(chosen.web.address, chosen.agent.host)}/login#{token}")
        return
    try:
        from seamarkd.web.application import application
        from seamarkd.web.server import WebServer, listen
        from seamarkd.web.suite_view import SuiteView
    except ModuleNotFoundError as error:
        problem = f"{error}: the web UI needs more packages: pip install jinja2 starlette uvicorn"
        raise SettingsError([problem]) from None

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        os.nice(NICENESS)
        listener = listen(host, port)
        suite = SuiteView(context, chosen, job)
        served = WebServer(listener, application(suite, token, own_names(chosen), token_for_all=token_for_all), suite)
        own = is_loopback(host) and not token_for_all
        who = "its owner, and to others with the token" if own else "visitors with the token"
        log.info("%s shows the cluster to %s (seamark-web --link)", page_at(chosen.web.address, chosen.agent.host), who)
        return served

    daemon.run("web", chosen, start)


def own_names(settings: Settings) -> set[str]:
    """Returns the host names that the web UI accepts in a request's Host header."""
    name = socket.gethostname()
    return {name, name.partition(".")[0], settings.agent.host, web_endpoint(settings.web.address)[0]}


def main() -> None:
    """Entry point."""
    daemon.main(command)
