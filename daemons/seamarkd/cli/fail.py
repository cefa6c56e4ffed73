"""``seamark fail``: tests how a job recovers, without killing a process."""

from __future__ import annotations

import os
from pathlib import Path

import click

from seamark.protocol.messages import RANKS, REPLICAS, Acknowledged, InjectFailure
from seamarkd.cli.options import config_option
from seamarkd.config.addresses import connectable
from seamarkd.config.loading import load
from seamarkd.remote.client import REPEAT_INTERVAL, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError

ASK_TIMEOUT = REPEAT_INTERVAL
"""Short enough that the request is not repeated: that would be a second failure."""


@click.command()
@click.argument("job")
@click.argument("member")
@click.option(
    "--group",
    type=click.Choice([RANKS, REPLICAS]),
    default=RANKS,
    show_default=True,
    help="Whether MEMBER is a rank or a replica group.",
)
@config_option
def fail(job: str, member: str, group: str, config: Path | None) -> int:
    """Tests how JOB recovers from a failure of MEMBER.

    The failure is only reported, and no process is killed. MEMBER is the number of a rank, or the id of a replica
    group. All ranks leave their iteration and begin the next one together. Replica groups form a new quorum, which the
    failed one joins again.

    \b
    Examples:
      seamark fail train-3f2a 2
      seamark fail train-3f2a replica_0 --group replicas
    """
    settings = load(config, os.environ, {})
    name = f"{job}/{member}" if group == RANKS and member.isdecimal() else member
    address = settings.lighthouse.address
    try:
        with DaemonClient(connectable(address), settings.key("operator")) as lighthouse:
            lighthouse.ask(lambda number: InjectFailure(number, job, group, name), Acknowledged, ASK_TIMEOUT)
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    except UnreachableError:
        raise UnreachableError(
            f"no answer from the lighthouse at {address} within {ASK_TIMEOUT:g} s: seamark events shows whether the "
            "failure was reported"
        ) from None
    click.echo(f"published the failure of {name}: seamark events {job}")
    return 0
