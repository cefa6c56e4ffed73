"""The simulated GPUs themselves, without Seamark."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SIMULATOR = Path(__file__).with_name("simulator")

pytestmark = pytest.mark.simulated


@pytest.mark.gpus(2)
def test_simulated_gpus_compute_hang_and_fail_as_described() -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    command = [*torchrun, "--nproc-per-node", "2", str(SIMULATOR / "check.py")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            output, _ = process.communicate(timeout=150.0)
        finally:
            # After SIGTERM, torchrun ends its workers. After SIGKILL they would stay.
            process.terminate()
    assert process.returncode == 0, output
    assert "ok: a failed kernel loses the context" in output
