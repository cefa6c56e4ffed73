"""Commands that change a running cluster: cancel and fail for jobs; drain, undrain and forget for nodes."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from seamark._base.shell import seamark_command, shell_word
from seamark._protocol.messages import (
    INTERRUPTED_BY_USER,
    RANKS,
    REPLICAS,
    Acknowledged,
    DrainNode,
    FollowJob,
    ForgetNode,
    InjectFailure,
    JobStatus,
    StopJob,
)
from seamarkd.cli.options import config_option
from seamarkd.cli.run.job_end import advice_lines, what_is_saved
from seamarkd.cli.sender import sender
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.remote.client import ANSWER_TIMEOUT, REPEAT_INTERVAL, DaemonClient, ask_coordinator
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.echo import echo
from seamarkd.standalone_jobs import running_coordinator

CANCEL_WAIT = 5.0
"""Seconds for which ``seamark cancel`` waits for the job's end, to name the saved step."""
CANCEL_POLL = 0.1


@click.command()
@click.argument("job")
@click.option("--reason", default="by seamark cancel", show_default=True, help="Shown in the job's result.")
@click.option("--no-save", is_flag=True, help="Skip the emergency checkpoint, even if the job is already stopping.")
@config_option
def cancel(job: str, reason: str, no_save: bool, config: Path | None) -> int:
    """Ends JOB. Its workers get SIGTERM, and SIGKILL a moment later. seamark status lists the jobs.

    If the job has snapshots in memory, the newest good one is saved as a checkpoint before the job ends.

    \b
    Examples:
      seamark cancel train-3f2a
      seamark resume train-3f2a      submits a job of the cluster again
    """
    request = partial(StopJob, job=job, reason=f"{reason} ({sender()})", no_save=no_save, code=INTERRUPTED_BY_USER)
    if address := running_coordinator(job_directory(job)):
        with DaemonClient(address) as coordinator:
            status = coordinator.ask(request, JobStatus, ANSWER_TIMEOUT)
        # The job's own command says what is saved.
        echo(f"job {job}: {status.state.lower()}")
        return 0
    status = ask_coordinator(config, request, JobStatus)
    deadline = time.monotonic() + CANCEL_WAIT
    while status.state == "STOPPING" and time.monotonic() < deadline:
        time.sleep(CANCEL_POLL)
        status = ask_coordinator(config, partial(FollowJob, job=job), JobStatus)
    echo("; ".join(filter(None, (f"job {job}: {status.state.lower()}", what_is_saved(status)))))
    if status.state == "STOPPING":
        echo(f"to see which step it saves, run: seamark run --attach {shell_word(job)}")
        echo(f"to resume, run: {seamark_command('resume', job)}")
    for line in advice_lines(status, None):
        echo(line)
    return 0


INJECT_TIMEOUT = REPEAT_INTERVAL
"""Timeout of ``seamark fail``. It expires before the request is retried, which would inject a second failure."""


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
            lighthouse.ask(lambda number: InjectFailure(number, job, group, name), Acknowledged, INJECT_TIMEOUT)
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    except UnreachableError:
        raise UnreachableError(
            f"no answer from the lighthouse at {address} within {INJECT_TIMEOUT:g} s: seamark events shows whether the "
            "failure was reported"
        ) from None
    echo(f"published the failure of {name}: {seamark_command('events', job)}")
    return 0


@click.command()
@click.argument("node")
@click.option("--reason", default="by seamark drain", show_default=True, help="Shown by seamark status.")
@config_option
def drain(node: str, reason: str, config: Path | None) -> int:
    """Moves all workers off NODE and places no new ones there.

    Their ranks continue on nodes that have free slots and run no other worker of the job. The command says on which,
    or what happens if there is none. The job trains until such a node has imported its modules, for two minutes at
    most. Then the workers get SIGTERM and time for a checkpoint (seamark.on_preemption). The agent keeps
    running; seamark undrain makes the node available again.

    \b
    Examples:
      seamark drain gpu-07 --reason "new driver"
      seamark status
      seamark undrain gpu-07
    """
    answer = ask_coordinator(config, lambda number: DrainNode(number, node, reason), Acknowledged)
    echo(f"{node} is draining: seamark status shows how many of its slots are still used")
    if answer.note:
        echo(answer.note)
    return 0


@click.command()
@click.argument("node")
@config_option
def undrain(node: str, config: Path | None) -> int:
    """Lets NODE take workers again after seamark drain, or after a quarantine.

    \b
    Example:
      seamark undrain gpu-07
    """
    ask_coordinator(config, lambda number: DrainNode(number, node, "", undo=True), Acknowledged)
    echo(f"{node} takes workers again")
    return 0


@click.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True)
@config_option
def forget(nodes: tuple[str, ...], config: Path | None) -> int:
    """Removes lost nodes that will not come back.

    seamark status reports a lost node, and exits with 1, until the node is back or is removed here. The number of its
    failures is removed, too. A node that sends heartbeats is not removed: to take it out of the cluster, run seamark
    down on its host. A removed node that comes back is a new one.

    \b
    Examples:
      seamark forget gpu-07
      seamark forget gpu-07 gpu-08
    """
    settings = load(config, os.environ, {})
    try:
        for node in nodes:
            _forget_in_coordinator(settings, node)
            # A lighthouse that does not run remembers no nodes.
            with suppress(UnreachableError):
                _forget_in_lighthouse(settings, node)
            echo(f"{node} is removed")
    except RefusedError as error:
        raise click.UsageError(str(error)) from None
    return 0


def _forget_in_coordinator(settings: Settings, node: str) -> None:
    with DaemonClient(connectable(settings.coordinator.address), settings.key("operator")) as coordinator:
        coordinator.ask(partial(ForgetNode, node=node), Acknowledged, ANSWER_TIMEOUT)


def _forget_in_lighthouse(settings: Settings, node: str) -> None:
    """Removes a node from the lighthouse, which keeps silent nodes when its own network may have failed."""
    with DaemonClient(connectable(settings.lighthouse.address), settings.key("operator")) as lighthouse:
        lighthouse.ask(partial(ForgetNode, node=node), Acknowledged, ANSWER_TIMEOUT)
