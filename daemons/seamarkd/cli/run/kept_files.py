"""The options of ``seamark run`` that concern the run's outputs, and what stays of a finished run."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from seamark._base.environment import (
    AUTO_RESUME,
    CHECKPOINT_DIR,
    COPY_OUTPUTS,
    EXCLUDE_OUTPUTS,
    INCLUDE_OUTPUTS,
    JOB_FILES,
    listed_in,
    switch_in,
)


def output_variables(
    env: Mapping[str, str],
    checkpoint_dir: str | None,
    copies: bool | None,
    included: Sequence[str],
    excluded: Sequence[str],
    own_files: Sequence[Path],
) -> dict[str, str]:
    """Returns the variables that tell the workers which outputs travel. ``own_files`` are Seamark's directories.

    Raises:
        click.UsageError: an option or a variable is invalid, or could have no effect.
    """
    if AUTO_RESUME not in env or not (checkpoint_dir or env.get(CHECKPOINT_DIR)):
        if copies or included or excluded:
            raise click.UsageError("outputs are copied only with --auto-resume and --checkpoint-dir: add these options")
        return {}
    variables = {JOB_FILES: os.pathsep.join(map(os.path.abspath, own_files))} | _switch(env, COPY_OUTPUTS, copies)
    for name, given in ((INCLUDE_OUTPUTS, included), (EXCLUDE_OUTPUTS, excluded)):
        if wrong := [text for text in given if not text or os.pathsep in text]:
            raise click.UsageError(f"'{wrong[0]}' can't name outputs: write a path or a pattern without a colon")
        if given:
            variables[name] = os.pathsep.join([*listed_in(env, name), *given])
    return variables


def _switch(env: Mapping[str, str], name: str, option: bool | None) -> dict[str, str]:
    if option is not None:
        return {name: str(int(option))}
    try:
        switch_in(env, name)
    except ValueError as problem:
        raise click.UsageError(str(problem)) from None
    return {}
