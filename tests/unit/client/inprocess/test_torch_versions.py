"""The supported versions of torch, and the error for an unsupported one."""

from __future__ import annotations

import configparser
import importlib.util

import pytest

from seamark.inprocess.exceptions import RestartError
from seamark.inprocess.torch_support import check_torch
from seamarkd.cli.checks.host import PACKAGES
from support.checkout import ROOT


def test_the_version_script_and_doctor_agree_with_setup_cfg_on_the_oldest_torch() -> None:
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    (wanted,) = [line for line in config["options"]["install_requires"].split() if line.startswith("torch")]
    specification = importlib.util.spec_from_file_location("torch_versions", ROOT / "scripts/torch-versions.py")
    assert specification is not None
    assert specification.loader is not None
    script = importlib.util.module_from_spec(specification)
    specification.loader.exec_module(script)
    oldest = ".".join(map(str, PACKAGES["torch"]))
    assert script.ends_of(script.requirements()["torch"]) == [f"torch=={oldest}", wanted]


def test_a_torch_without_a_required_function_is_refused_by_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    check_torch()
    monkeypatch.delattr("torch.serialization.get_unsafe_globals_in_checkpoint")
    sentence = r"does not work with torch \d.*, which has no torch\.serialization\.get_unsafe_globals_in"
    with pytest.raises(RestartError, match=sentence):
        check_torch()
