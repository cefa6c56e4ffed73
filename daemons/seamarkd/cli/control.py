"""``seamark drain`` and ``seamark undrain``: move all workers off a node, and use it again."""

from __future__ import annotations

from pathlib import Path

import click

from seamark.protocol.messages import Acknowledged, DrainNode
from seamarkd.cli.options import config_option
from seamarkd.remote.client import ask_coordinator


@click.command()
@click.argument("node")
@click.option("--reason", default="by seamark drain", show_default=True, help="Shown by seamark status.")
@config_option
def drain(node: str, reason: str, config: Path | None) -> int:
    """Moves all workers off NODE and places no new ones there.

    The workers get SIGTERM and 30 seconds for a checkpoint (seamark.on_preemption). Their ranks continue on nodes that
    have free slots and run no other worker of the job. The agent keeps running; seamark undrain makes the node
    available again.

    \b
    Examples:
      seamark drain gpu-07 --reason "new driver"
      seamark status
      seamark undrain gpu-07
    """
    ask_coordinator(config, lambda number: DrainNode(number, node, reason), Acknowledged)
    click.echo(f"{node} drains: seamark status shows how many of its slots are still used")
    return 0


@click.command()
@click.argument("node")
@config_option
def undrain(node: str, config: Path | None) -> int:
    """Lets NODE take workers again after seamark drain.

    \b
    Example:
      seamark undrain gpu-07
    """
    ask_coordinator(config, lambda number: DrainNode(number, node, "", undo=True), Acknowledged)
    click.echo(f"{node} takes workers again")
    return 0
