"""``benchmarks/size.py`` runs, and its meter sees what Seamark adds to a rank."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import ROOT

pytestmark = [pytest.mark.long, pytest.mark.integration]


@pytest.mark.timeout(900)
def test_the_quick_run_measures_simulated_and_real_ranks(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "benchmarks/size.py"), "--quick", "--json", str(tmp_path / "size.json")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((tmp_path / "size.json").read_text())
    assert {row["ranks"] for row in result["daemons"]} == {8, 64}
    (real,) = result["ranks"]
    assert min(*real["connections"], *real["start"], *real["vote"], *real["resume"], real["restart"]) > 0
