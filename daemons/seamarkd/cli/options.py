"""Command-line options and parameter types shared by several commands."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from seamark._base.urls import real, url_problem


class UserPath(click.Path):
    """A click parameter type for a path that may begin with ``~``, which a shell leaves alone after ``--option=``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(os.path.expanduser(value), param, ctx)


class LocalPath(UserPath):
    """A click parameter type for a local path, which rejects URLs."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if problem := url_problem(value):
            self.fail(problem, param, ctx)
        return super().convert(value, param, ctx)


class PathOrBucket(click.ParamType[str]):
    """A click parameter type for a directory or a bucket URL. Relative paths are made absolute."""

    name = "PATH|URL"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        # Imported only here: most commands have no such option.
        from seamark._objects.locations import problem_with

        if problem := problem_with(str(value)):
            self.fail(problem, param, ctx)
        return real(os.path.expanduser(str(value)))


config_option = click.option(
    "--config",
    type=UserPath(path_type=Path),
    help="The configuration file. Default: $SEAMARK_CONFIG, else this host's file and /etc/seamark/seamark.toml.",
)
copies_option = click.option(
    "--books",
    "copies",
    type=UserPath(path_type=Path, exists=True, file_okay=False),
    metavar="DIR",
    help="Read the copy of the job's records that seamark run --books DIR made.",
)
jobs_option = click.option(
    "--checkpoint-dir",
    type=PathOrBucket(),
    help="Show the jobs that had this --checkpoint-dir, also those of other machines.",
)
