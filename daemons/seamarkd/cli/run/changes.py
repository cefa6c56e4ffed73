"""The options of ``seamark run`` that start again, go back to an earlier step, skip steps, or start from a parent."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence

import click

from seamark._auto.record.directory import IN_POD
from seamark._base.environment import AUTO_RESUME, FROM_SCRATCH, PARENT_STEP, RESUME_FROM, RESUME_STEP, SKIP_STEPS
from seamark._base.proc import stat_fields
from seamark._base.step_ranges import parse_step_ranges


def from_scratch_variables(environ: Mapping[str, str], *, has_terminal: bool) -> dict[str, str]:
    """Returns the workers' variables for ``--from-scratch``, which has no effect if a scheduler repeats the command."""
    if environ.get("SLURM_RESTART_COUNT", "0") != "0" or environ.get("AWS_BATCH_JOB_ATTEMPT", "1") != "1":
        return {}
    if has_terminal or "KUBERNETES_SERVICE_HOST" not in environ:
        return {FROM_SCRATCH: "1"}
    # A pod does not know whether it is a repetition, so the run's record has to show that.
    try:
        started = stat_fields("/proc/1/stat")[19]
    except OSError:
        started = str(os.getpid())
    return {FROM_SCRATCH: f"{IN_POD}{socket.gethostname()} {started}"}


def change_variables(
    env: Mapping[str, str], parent: str | None, step: int | None, skipped: Sequence[str], *, from_scratch: bool
) -> dict[str, str]:
    """Returns the workers' variables for ``--resume-from``, ``--resume-step`` and ``--skip-steps``.

    Raises:
        click.UsageError: an option is invalid, or could have no effect.
    """
    for option, value in (("--resume-from", parent), ("--skip-steps", skipped)):
        if value and AUTO_RESUME not in env:
            raise click.UsageError(f"{option} works only with --auto-resume: add that option")
    if step and from_scratch and not parent:
        raise click.UsageError("--resume-step and --from-scratch contradict each other: remove one of them")
    try:
        ranges = parse_step_ranges(",".join(text or "," for text in skipped))
    except ValueError as problem:
        raise click.UsageError(f"--skip-steps {' '.join(skipped)} {problem}") from None
    variables = {
        RESUME_FROM: parent,
        PARENT_STEP if parent else RESUME_STEP: step,
        SKIP_STEPS: ",".join(f"{each.start}:{each.stop}" for each in ranges),
    }
    return {name: str(value) for name, value in variables.items() if value}
