"""``seamark forget``: removes a lost node from the status."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from seamark.protocol.messages import Acknowledged, CoordinatorStatus, ForgetNode, LighthouseStatus, StatusRequest
from seamark.protocol.releases import FIRST, takes_new_fields
from seamarkd.cli.options import config_option
from seamarkd.config.addresses import connectable
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, RefusedError, UnreachableError


@click.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True)
@config_option
def forget(nodes: tuple[str, ...], config: Path | None) -> int:
    """Removes lost nodes that will not come back.

    seamark status reports a lost node, and exits with 1, until the node is back or is removed here. The number of its
    faults is removed, too. A node that sends heartbeats is not removed: to take it out of the suite, run seamark down
    on its host. A removed node that comes back is a new one.

    \b
    Examples:
      seamark forget gpu-07
      seamark forget gpu-07 gpu-08
    """
    settings = load(config, os.environ, {})
    try:
        for node in nodes:
            _forget_in_coordinator(settings, node)
            # Without a lighthouse, nothing there has to be forgotten.
            with suppress(UnreachableError):
                _forget_in_lighthouse(settings, node)
            click.echo(f"{node} is removed")
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    return 0


def _forget_in_coordinator(settings: Settings, node: str) -> None:
    with DaemonClient(connectable(settings.coordinator.address), settings.key("operator")) as coordinator:
        coordinator.ask(StatusRequest, CoordinatorStatus, ANSWER_TIMEOUT)
        if not takes_new_fields(coordinator.release):
            raise CommandError(f"the coordinator has release {FIRST}, which does not remember lost nodes: upgrade it")
        coordinator.ask(partial(ForgetNode, node=node), Acknowledged, ANSWER_TIMEOUT)


def _forget_in_lighthouse(settings: Settings, node: str) -> None:
    """The lighthouse waits for a silent node if it can't know whether its own network has failed."""
    with DaemonClient(connectable(settings.lighthouse.address), settings.key("operator")) as lighthouse:
        lighthouse.ask(StatusRequest, LighthouseStatus, ANSWER_TIMEOUT)
        if takes_new_fields(lighthouse.release):
            lighthouse.ask(partial(ForgetNode, node=node), Acknowledged, ANSWER_TIMEOUT)
