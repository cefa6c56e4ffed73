"""Importing the client stays light, and no advice installs another project's package."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from seamark import torchft
from support.checkout import ROOT

WITH_EXTRA = r"\bseamark\[[\w,]+\]"
AFTER_COMMAND = (
    r"""(?:(?:pip[3x]?|tool|conda|mamba) install|(?:uv|poetry) add)\b[^\n`&;#|]*?[ '"]seamark(?![\w/.\[-])"""
)
FROM_PYPI = re.compile(rf"(?:{WITH_EXTRA}|{AFTER_COMMAND})(?! @ )")


def test_importing_seamark_loads_neither_torch_nor_zmq() -> None:
    code = "import sys; from seamark import inprocess, torchft; print({'torch', 'zmq', 'numpy'} & sys.modules.keys())"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_the_modules_of_torchft_are_there_after_one_import() -> None:
    """As for ``import torchft as ft``, with ``ft.process_group`` later."""
    names = ("checkpointing", "data", "ddp", "local_sgd", "manager", "optim", "process_group")
    assert [torchft.__getattr__(name).__name__ for name in names] == [f"seamark.torchft.{name}" for name in names]


def test_no_page_recipe_or_message_installs_seamark_from_pypi() -> None:
    """That name on PyPI belongs to another project."""
    files = subprocess.check_output(["git", "ls-files", "-z", ":!tests"], cwd=ROOT, text=True).split("\0")[:-1]
    texts = {file: (ROOT / file).read_text(errors="replace") for file in files}
    assert "examples/schedulers/skypilot.yaml" in texts
    assert [(file, found) for file, text in texts.items() for found in FROM_PYPI.findall(text)] == []


@pytest.mark.parametrize(
    ("advice", "is_from_pypi"),
    [
        ("pip install seamark", True),
        ("pip install -U torch 'seamark>=0.6'", True),
        ("uv add seamark", True),
        ("pip install -r requirements.txt # with seamark[buckets] in it", True),
        ('pip install "seamark[web,gpu] @ git+URL"', False),
        ('pip install "seamark @ git+URL"', False),
        ("pip install git+URL && seamark doctor", False),
        ("pip install seamark-0.6.0-py3-none-any.whl", False),
    ],
)
def test_advice_that_leads_to_pypi_is_recognized(advice: str, is_from_pypi: bool) -> None:
    assert bool(FROM_PYPI.search(advice)) == is_from_pypi
