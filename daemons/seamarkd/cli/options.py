"""Options that several commands have."""

from __future__ import annotations

from pathlib import Path

import click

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
