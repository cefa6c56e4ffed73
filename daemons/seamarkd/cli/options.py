"""Options that several commands have."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from seamark._base.urls import url_problem

config_option = click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="The configuration file. Default: $SEAMARK_CONFIG, else this host's file and /etc/seamark/seamark.toml.",
)
copies_option = click.option(
    "--books",
    "copies",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="DIR",
    help="Read the copy of the job's records that seamark run --books DIR made.",
)


class LocalPath(click.Path):
    """A path that is no URL."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if problem := url_problem(value):
            self.fail(problem, param, ctx)
        return super().convert(value, param, ctx)
