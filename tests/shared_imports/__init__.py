"""Lets the keepers of many tests share one import of torch, which would otherwise take a quarter of the tests' time.

A job gets `stand_in.py` as its Python. That has a process of `template.py`, which has imported the job's modules, fork
the real keeper. So this keeper is no child of its agent. A test that looks at keepers or at the tree of processes uses
the fixture ``own_keepers``. Long proofs, and all tests with ``SEAMARK_OWN_KEEPERS=1``, share nothing.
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

HERE = Path(__file__).parent
DIRECTORY = "TEST_SHARED_IMPORTS"
"""The variable that names the directory of the templates."""
MODULES = {
    "default": ",".join(PRELOAD),
    "torch": "numpy,torch,torch.distributed,seamark.inprocess.wrapper",
    "frameworks": "numpy,torch,torch._dynamo,seamark.integrations.transformers,seamark.integrations.lightning",
}
"""The values of ``--preload`` that have a template."""
AT_START = dict(os.environ)
"""The environment in which the templates import them."""


@contextmanager
def templates() -> Iterator[None]:
    """Starts the templates. Each imports its modules when the first job needs them."""
    with tempfile.TemporaryDirectory(prefix="seamark-") as directory, ExitStack() as running:
        for name, modules in MODULES.items():
            python = Path(directory, name)
            stand_in = [sys.executable, "-IS", str(HERE / "stand_in.py"), f"{python}.socket", keeper.__file__]
            python.write_text(f'#!/bin/sh\nexec {shlex.join(stand_in)} "$@"\n')
            python.chmod(0o700)
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.bind(f"{python}.socket")
                listener.listen()
                # The blanks are room for the command line and the environment that /proc shows of a keeper.
                command = [HERE / "template.py", str(listener.fileno()), keeper.__file__, modules, " " * 300]
                env = with_huge_pages(os.environ) | {"ROOM": " " * 100_000}
                running.enter_context(
                    subprocess.Popen(
                        [sys.executable, *command],
                        env=env,
                        stdin=subprocess.PIPE,
                        pass_fds=[listener.fileno()],
                        start_new_session=True,
                    )
                )
        os.environ[DIRECTORY] = directory
        yield


def python_option(options: Sequence[str], env: Mapping[str, str]) -> tuple[str, ...]:
    """The option of ``seamark run`` with which a job uses a template; none if there is no template for it."""
    added = dict(value.partition("=")[::2] for name, value in pairwise(options) if name == "--env")
    if DIRECTORY not in os.environ or "PYTHON_EXEC" in env or why_environment_needs_exec({**env, **added}, AT_START):
        return ()
    wanted = dict(pairwise(options)).get("--preload", MODULES["default"])
    return tuple(f"--python={os.environ[DIRECTORY]}/{name}" for name, modules in MODULES.items() if modules == wanted)
