"""The simulated GPUs themselves, without Seamark."""

from __future__ import annotations

from pathlib import Path

import pytest
from standalone import torchrun

SIMULATOR = Path(__file__).with_name("simulator")

pytestmark = pytest.mark.simulated


@pytest.mark.gpus(2)
def test_simulated_gpus_compute_hang_and_fail_as_described() -> None:
    output = torchrun(SIMULATOR / "check.py")
    assert "ok: a failed kernel loses the context" in output
