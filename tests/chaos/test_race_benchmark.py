"""``benchmarks/whole_run.py`` runs a small race, and sees where each resume gets its state."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from race.rules import KILL, LOST, MEMORY, NOTICE, OTHER_HOST
from support.checkout import ROOT
from support.machines import can_have_machines
from support.requirements import require

pytestmark = [pytest.mark.long, pytest.mark.chaos]


@pytest.mark.timeout(900)
def test_seamark_ends_a_quick_race_with_the_right_bits_and_logs(tmp_path: Path) -> None:
    if reason := can_have_machines():
        pytest.skip(reason)
    require(shutil.which("weed"), "weed is missing: scripts/provision.sh seaweedfs")
    path = tmp_path / "whole_run.json"
    # The peer would have to install s3fs.
    command = [sys.executable, ROOT / "benchmarks/whole_run.py", "--quick", "--systems=seamark", f"--json={path}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(path.read_text())
    (race,) = result["races"]
    assert {key: race[key] for key in ("bits", "logs")} == result["reference"]
    sources = {fault["kind"]: fault["source"] for fault in race["faults"]}
    assert sources == {KILL: MEMORY, LOST: OTHER_HOST, NOTICE: OTHER_HOST}
