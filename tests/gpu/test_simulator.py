"""The simulated GPUs themselves."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from support.standalone import TORCH, standalone, torchrun

SIMULATOR = Path(__file__).with_name("simulator")

pytestmark = pytest.mark.simulated


@pytest.mark.slow
@pytest.mark.gpus(2)
def test_simulated_gpus_compute_hang_and_fail_as_described() -> None:
    output = torchrun(SIMULATOR / "check.py")
    assert "ok: a failed kernel loses the context" in output


def test_a_job_can_have_a_rank_for_each_simulated_gpu(home: Path) -> None:
    script = home / "script.py"
    script.write_text("import os; print('WORLD', os.environ['WORLD_SIZE'])")
    with standalone(home, "--nproc-per-node", "gpu", *TORCH, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert f"WORLD {torch.cuda.device_count()}" in run.logs()
