"""What is in the tree is in the wheel, and importing the client stays light."""

from __future__ import annotations

import configparser
import subprocess
import sys

from seamark import torchft
from seamark.protocol.releases import VERSION
from support.checkout import ROOT


def test_every_package_of_the_tree_is_listed() -> None:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    listed = set(config["options"]["packages"].split())
    found = {
        ".".join(init.parent.relative_to(root).parts)
        for root in (ROOT / "client", ROOT / "daemons")
        for init in root.rglob("__init__.py")
    }
    assert listed == found


def test_peers_are_told_the_version_of_the_package() -> None:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    assert config["metadata"]["version"] == VERSION


def test_importing_seamark_loads_neither_torch_nor_zmq() -> None:
    code = "import sys; from seamark import inprocess, torchft; print({'torch', 'zmq', 'numpy'} & sys.modules.keys())"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_the_modules_of_torchft_are_there_after_one_import() -> None:
    """As for ``import torchft as ft``, with ``ft.process_group`` later."""
    names = ("checkpointing", "data", "ddp", "local_sgd", "manager", "optim", "process_group")
    assert [torchft.__getattr__(name).__name__ for name in names] == [f"seamark.torchft.{name}" for name in names]
