"""Detects commands that launch their own ranks (``seamark run -- COMMAND``), and rejects per-rank options for them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from seamarkd.common.jobs import PROGRAM as PROGRAM

OPTIONS_FOR_RANKS = ("nproc_per_node", "gpu_binding", "cpu_binding", "independent", "virtual_local_rank")


def is_program(word: str) -> bool:
    """Returns whether ``word`` names an executable command rather than the path of a Python script."""
    if shutil.which(word) is None:
        return False
    if not Path(word).is_file():
        return True
    with open(word, "rb") as file:
        line = file.readline(256)
    return line.startswith(b"\x7fELF") or (line.startswith(b"#!") and b"python" not in line and word[-3:] != ".py")


def named_after(command: Sequence[str]) -> str:
    """Returns the argument that the job is named after: the command's first script, or else its executable."""
    return next((word for word in command if word.endswith((".py", ".sh")) and os.path.isfile(word)), command[0])


def refuse_options_for_ranks(program: str) -> None:
    """Raises click.UsageError if the command line has a per-rank option.

    PET_ environment variables are allowed, because they are meant for the launcher.
    """
    context = click.get_current_context()
    for option in context.command.params:
        is_given = context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
        if option.name in OPTIONS_FOR_RANKS and is_given and str(context.params.get(option.name)) not in ("1", "none"):
            raise click.UsageError(
                f"{option.opts[0]}: {program} is a command, which runs once on each node and starts the ranks itself. "
                "Give this option to that command, or add --no-python to run it once for each rank"
            )
