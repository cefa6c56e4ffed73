"""The supported versions of torch, and the error for an unsupported one."""

from __future__ import annotations

import re
import runpy

import pytest

from seamark._torch.torch_support import check_torch
from seamark.inprocess.exceptions import RestartError
from seamarkd.cli.checks.host import PACKAGES
from support.checkout import ROOT


def test_the_manual_names_the_versions_that_are_tested_and_the_oldest_is_that_of_setup_cfg_and_doctor() -> None:
    pairs = runpy.run_path(str(ROOT / "scripts/torch-versions.py"))["PAIRS"]
    table = re.findall(r"(?m)^\| (3\.\d+) \| ([\d.]+) \| (.*) \|$", (ROOT / "docs/start/install.md").read_text())
    assert [(python, torch, tuple(re.findall(r"scripts/([\w.-]+)", tests))) for python, torch, tests in table] == [
        (pair.python, pair.torch, pair.scripts) for pair in pairs
    ]
    oldest = {f">={pairs[-1].python}", f"torch>={pairs[-1].torch}", f"numpy>={pairs[-1].numpy}"}
    assert oldest <= set((ROOT / "setup.cfg").read_text().split())
    assert pairs[-1].torch == ".".join(map(str, PACKAGES["torch"]))


def test_a_torch_without_a_required_function_is_refused_by_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    check_torch()
    monkeypatch.delattr("torch.serialization.get_unsafe_globals_in_checkpoint")
    sentence = r"does not work with torch \d.*, which has no torch\.serialization\.get_unsafe_globals_in"
    with pytest.raises(RestartError, match=sentence):
        check_torch()
