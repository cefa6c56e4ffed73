"""``seamark resume``: submits a stopped job of a standing cluster again."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import click
from msgspec.structs import replace

from seamark._base.environment import AUTO_RESUME, FROM_SCRATCH
from seamark._base.job_settings import JOB_SECRET
from seamark._base.shortening import listed
from seamark._protocol.messages import FollowJob, JobStatus, Submission, SubmissionRequest
from seamarkd.cli.options import config_option
from seamarkd.cli.run.earlier_states import EarlierStates
from seamarkd.cli.run.follower import Follower
from seamarkd.cli.run.workers import assigned_variables
from seamarkd.common import stored_variables
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.echo import echo

NAMES_SHOWN = 20
POLL_SECONDS = 0.2


@click.command()
@click.argument("job")
@click.option("--env", multiple=True, metavar="NAME=VALUE", help="Give the job this value now; can be repeated.")
@click.option("--accept-env", is_flag=True, help="Take this shell's variables, also if they differ from the job's.")
@config_option
def resume(job: str, env: tuple[str, ...], accept_env: bool, config: Path | None) -> int:
    """Submits JOB of the cluster again, after it was cancelled or has failed, and returns.

    The job has the same name, command, options and working directory, and continues from its saved state. The cluster
    keeps no secret of an ended job's environment. So most variables come from this shell, and must be as they were.

    \b
    Examples:
      seamark resume train-3f2a
      HF_TOKEN=hf_new seamark resume --accept-env train-3f2a
    """
    settings = load(config, os.environ, {})
    with DaemonClient(connectable(settings.coordinator.address), settings.key("operator")) as coordinator:
        submission = _submission_of(job, coordinator)
        variables = environment_for(submission, os.environ, assigned_variables(env), accepts_changes=accept_env)
        spec = replace(submission.spec, env=variables)
        earlier_states = EarlierStates(spec, is_launcher=False)
        earlier_states.start(waits=True)
        follower = Follower(coordinator, job)
        follower.on_status = lambda _: earlier_states.pass_on(coordinator)
        # --no-resume has discarded the shards of the run before this job, and does not mean the job's own.
        return follower.detach(spec, "" if submission.resume == "never" else submission.resume, submission.books)


def environment_for(
    submission: Submission, shell: Mapping[str, str], assigned: Mapping[str, str], *, accepts_changes: bool
) -> dict[str, str]:
    """Returns the environment of the job that continues a stopped one.

    Raises:
        click.UsageError: the shell has other values than the job had.
    """
    changed = [name for name in stored_variables.changed(submission.variables, shell) if name not in assigned]
    if changed and not accepts_changes:
        raise click.UsageError(
            f"job {submission.spec.name} had variables that are missing or different in this shell: "
            f"{listed(changed, NAMES_SHOWN)}. Set them as they were, or add --accept-env to go on with this shell's"
        )
    env = stored_variables.restored(submission.variables, shell)
    env[JOB_SECRET.name] = secrets.token_hex(32)
    if AUTO_RESUME in env:
        # The ranks tell a job from its predecessors by this value.
        env[AUTO_RESUME] = secrets.token_hex(8)
    if submission.has_started:
        env.pop(FROM_SCRATCH, None)
    return env | dict(assigned)


def _wait_for_stop(job: str, coordinator: DaemonClient) -> None:
    """Waits while the job saves and stops, because ``seamark cancel`` may return before that."""

    def is_stopping() -> bool:
        return coordinator.ask(partial(FollowJob, job=job), JobStatus, ANSWER_TIMEOUT).state == "STOPPING"

    if is_stopping():
        echo(f"waiting until job {job} has stopped", err=True)
        while is_stopping():
            time.sleep(POLL_SECONDS)


def _submission_of(job: str, coordinator: DaemonClient) -> Submission:
    try:
        _wait_for_stop(job, coordinator)
        return coordinator.ask(partial(SubmissionRequest, job=job), Submission, ANSWER_TIMEOUT)
    except (RefusedError, UnreachableError) as error:
        if (job_directory(job) / "manifest.db").exists():
            raise click.UsageError(f"{job} ran without a standing cluster: run its command again") from None
        if isinstance(error, RefusedError):
            raise click.UsageError(str(error)) from None
        raise
