"""``scripts/first-gpu-run.sh`` writes one report, also if something fails."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from support.checkout import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.simulated, pytest.mark.gpus(2), pytest.mark.timeout(1200)]

SECRET = "only-for-this-user"
FAILING = f"""
import os, torch

def test_that_passes():
    assert torch.ones(1, device="cuda").item() == 1

def test_that_tells_all():
    assert not os.environ["ODD_NAME"] + os.getcwd() + os.environ.get("HF_TOKEN", "")[:{len(SECRET)}]
"""


def first_run(directory: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "0,1"} | variables
    command = [ROOT / "scripts/first-gpu-run.sh", *arguments]
    return subprocess.run(command, cwd=directory, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def test_the_report_has_the_host_a_failed_test_and_the_benchmark_but_no_secret(home: Path, tmp_path: Path) -> None:
    (tests := home / "test_two.py").write_text(FAILING)
    done = first_run(tmp_path, "--quick", "--", str(tests), ODD_NAME=SECRET, HF_TOKEN=f"{SECRET[::-1]}-and-more")
    (path,) = tmp_path.iterdir()
    report = path.read_text()
    assert done.returncode == 1, done.stdout
    assert "host: passed, tests: FAILED, scripts: passed, pinning: passed, benchmark: passed" in report, report
    for part in ("The GPUs are simulated", "1 passed, 1 failed", "$ODD_NAME", "$CHECKOUT", "Beside the estimate"):
        assert part in report
    assert report.count("s is pinning; longest kernel") == 2
    assert [text for text in (SECRET, SECRET[::-1], str(ROOT)) if text in report] == []


def test_without_a_gpu_nothing_is_run(tmp_path: Path) -> None:
    done = first_run(tmp_path, CUDA_VISIBLE_DEVICES="")
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert "torch can't use a GPU here" in done.stdout
