"""The options of ``seamark run`` that concern the run's outputs, and what stays of a finished run."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import click

from seamark._auto.record import directory, finished, names
from seamark._base import urls
from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR, COMMAND, JOB_FILES
from seamark._base.job_settings import COPY_OUTPUTS, EXCLUDE_OUTPUTS, INCLUDE_OUTPUTS, KEEP_COMPILE_CACHE, KEEP_FINISHED
from seamark._base.setting_types import JobSetting
from seamark._objects import credentials
from seamark._objects.store import is_unreachable
from seamarkd.cli import job_history
from seamarkd.exit_codes import ABORTED, UNREACHABLE
from seamarkd.remote.errors import CommandError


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
        click.UsageError: an option is invalid, or could have no effect.
    """
    if AUTO_RESUME not in env or not (checkpoint_dir or env.get(CHECKPOINT_DIR)):
        if copies or included or excluded:
            raise click.UsageError(
                "outputs are copied only with --auto-resume and --checkpoint-dir: add what is missing"
            )
        return {}
    variables = {JOB_FILES: os.pathsep.join(map(os.path.abspath, own_files))} | _switch(COPY_OUTPUTS, copies)
    for setting, given in ((INCLUDE_OUTPUTS, included), (EXCLUDE_OUTPUTS, excluded)):
        if wrong := [text for text in given if not text or os.pathsep in text]:
            raise click.UsageError(f"'{wrong[0]}' can't name outputs: write a path or a pattern without a colon")
        if given:
            variables[setting.name] = os.pathsep.join([*setting.read(env), *given])
    return variables


def compile_cache_variables(env: Mapping[str, str], checkpoint_dir: str | None, keeps: bool | None) -> dict[str, str]:
    """Returns the variable for ``--keep-compile-cache``. Raises click.UsageError if it has no effect."""
    if keeps and (AUTO_RESUME not in env or not (checkpoint_dir or env.get(CHECKPOINT_DIR))):
        raise click.UsageError("--keep-compile-cache needs --auto-resume and --checkpoint-dir: add what is missing")
    return _switch(KEEP_COMPILE_CACHE, keeps)


def keep_variables(env: Mapping[str, str], keeps: bool | None) -> dict[str, str]:
    """Returns the variable for ``--keep-finished``. Raises click.UsageError if it has no effect."""
    if keeps and AUTO_RESUME not in env:
        raise click.UsageError("--keep-finished concerns the state of --auto-resume: add that option")
    return _switch(KEEP_FINISHED, keeps)


def finished_run(argv: Sequence[str], env: Mapping[str, str], checkpoint_dir: str | None) -> str:
    """Returns the directory of the command's last run if that has finished, and otherwise an empty string.

    Raises:
        click.UsageError: no finished run would be kept.
        CommandError: the checkpoint directory can't be read.
    """
    location = urls.real(given := checkpoint_dir or env.get(CHECKPOINT_DIR, ""))
    if AUTO_RESUME not in env or not finished.is_kept({**env, CHECKPOINT_DIR: given}):
        raise click.UsageError(
            "--skip-if-finished needs finished runs that stay: use --auto-resume with --checkpoint-dir or "
            "--keep-finished"
        )
    identity = names.identity_of(argv, env)
    try:
        # The script's keys may be among the variables of --env.
        with environment_with(credentials.variables_in(env)):
            place = finished.latest(name := f"{location}/{identity}")
            if not place or directory.saved_at(finished.current(name)):
                return ""
            if COMMAND in env:
                # A shell script may do more than its first training.
                history = job_history.beside_checkpoints(location) if given else job_history.on_this_host()
                jobs = job_history.read(history, job_history.run_id(identity, given or os.getcwd()))
                return urls.relative(place) if any(job.has_finished_run for job in jobs) else ""
    except OSError as error:
        code = UNREACHABLE if is_unreachable(error) else ABORTED
        raise CommandError(f"it is not known whether the run has finished: {error}", code) from None
    return urls.relative(place)


@contextlib.contextmanager
def environment_with(variables: Mapping[str, str]) -> Iterator[None]:
    """Adds variables to the environment of this process for the length of the block."""
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


def _switch(setting: JobSetting[bool | None], option: bool | None) -> dict[str, str]:
    return {} if option is None else {setting.name: str(int(option))}
