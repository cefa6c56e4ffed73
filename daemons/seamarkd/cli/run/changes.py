"""The options of ``seamark run`` that go back to an earlier step, skip steps, or start from another run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from seamark._base.environment import AUTO_RESUME, PARENT_STEP, RESUME_FROM, RESUME_STEP, SKIP_STEPS
from seamark._base.step_ranges import parse_step_ranges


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
