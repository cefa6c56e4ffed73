"""Importing the client stays light."""

from __future__ import annotations

import subprocess
import sys

from seamark import torchft


def test_importing_seamark_loads_neither_torch_nor_zmq() -> None:
    code = "import sys; from seamark import inprocess, torchft; print({'torch', 'zmq', 'numpy'} & sys.modules.keys())"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_the_modules_of_torchft_are_there_after_one_import() -> None:
    """As for ``import torchft as ft``, with ``ft.process_group`` later."""
    names = ("checkpointing", "data", "ddp", "local_sgd", "manager", "optim", "process_group")
    assert [torchft.__getattr__(name).__name__ for name in names] == [f"seamark.torchft.{name}" for name in names]
