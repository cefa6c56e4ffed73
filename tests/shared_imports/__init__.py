"""Lets keepers, commands and the workers of pytest-xdist share their imports, which would take half of the time.

Such a program gets `stand_in.py` as its Python. That has a process of `template.py`, which has imported the modules,
fork the real program. So the program is no child of the process that has started it. A test that looks at keepers or at
the tree of processes uses the fixture ``own_keepers``. Long proofs, and all tests with ``SEAMARK_OWN_IMPORTS=1``, share
nothing.
"""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

from seamarkd.agent.keeper import __main__ as keeper
from seamarkd.agent.keeper.huge_pages import with_huge_pages
from seamarkd.agent.keeper.preload import PRELOAD, why_environment_needs_exec
from seamarkd.cli.main import COMMANDS

HERE = Path(__file__).parent
DIRECTORY = "TEST_SHARED_IMPORTS"
"""The variable that names the directory of the templates."""
OWN_KEEPERS = "TEST_OWN_KEEPERS"
"""The variable that the fixture ``own_keepers`` sets."""
MODULES = {
    "none": "none",
    "torch": "numpy.random,torch,torch.distributed,seamark.inprocess.wrapper",
    "default": ",".join(PRELOAD),
    "frameworks": "numpy,torch,torch._dynamo,seamark.integrations.transformers,seamark.integrations.lightning",
}
"""The values of ``--preload`` that have a template."""
COMMAND_MODULES = ",".join([*(f"seamarkd.cli.{name}" for name in ("main", *COMMANDS.values())), "seamarkd.standalone"])
AT_START = dict(os.environ)
"""The environment in which the templates import them."""


@contextmanager
def templates(*, at_once: bool) -> Iterator[Path]:
    """Starts the templates. Each imports its modules at once, or when the first program needs them.

    Yields:
        The directory with a Python for each template.
    """
    with tempfile.TemporaryDirectory(prefix="seamark-") as directory, ExitStack() as running:
        for name, modules in {**MODULES, "commands": COMMAND_MODULES}.items():
            running.enter_context(_template(Path(directory, name), modules, "now" if at_once else "later"))
        os.environ[DIRECTORY] = directory
        yield Path(directory)


def _template(python: Path, modules: str, when: str) -> subprocess.Popen[bytes]:
    """Starts a template, and writes the script ``python`` that runs its stand-in."""
    stand_in = [sys.executable, "-IS", str(HERE / "stand_in.py"), f"{python}.socket", keeper.__file__]
    python.write_text(f'#!/bin/sh\nexec {shlex.join(stand_in)} "$@"\n')
    python.chmod(0o700)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{python}.socket")
        listener.listen()
        # The blanks are room for the command line and the environment that /proc shows of a program.
        return subprocess.Popen(
            [sys.executable, HERE / "template.py", str(listener.fileno()), keeper.__file__, modules, when, " " * 1000],
            env=with_huge_pages(os.environ) | {"ROOM": " " * 100_000},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )


def seamark_command(env: Mapping[str, str], prefix: Sequence[str] = ()) -> list[str]:
    """The first words of a ``seamark`` command that runs with this environment, and by this prefix, such as nsenter."""
    python = f"{os.environ[DIRECTORY]}/commands" if not prefix and _can_share(env) else sys.executable
    return [*prefix, python, "-m", "seamarkd.cli"]


def run_command(options: Sequence[str], env: Mapping[str, str], prefix: Sequence[str] = ()) -> list[str]:
    """The command ``seamark run`` with these options, without the script."""
    if prefix or OWN_KEEPERS in os.environ:
        return [*prefix, sys.executable, "-m", "seamarkd.cli", "run", *options]
    return [*seamark_command(env), "run", *python_option(options, env), *options]


def python_option(options: Sequence[str], env: Mapping[str, str]) -> tuple[str, ...]:
    """The option of ``seamark run`` with which a job uses a template; none if there is no template for it."""
    added = dict(value.partition("=")[::2] for name, value in pairwise(options) if name == "--env")
    if "PYTHON_EXEC" in env or not _can_share({**env, **added}):
        return ()
    wanted = dict(pairwise(options)).get("--preload", MODULES["default"])
    return tuple(f"--python={os.environ[DIRECTORY]}/{name}" for name, modules in MODULES.items() if modules == wanted)


def _can_share(env: Mapping[str, str]) -> bool:
    return DIRECTORY in os.environ and not why_environment_needs_exec(env, AT_START)
