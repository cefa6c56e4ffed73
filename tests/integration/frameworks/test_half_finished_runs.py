"""A run that ``fit`` or ``train`` of release 0.7.0 has left in the middle of an epoch ends as if it had not stopped."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.released import released_wheel

pytestmark = pytest.mark.inprocess


def batches(home: Path, *arguments: str, **variables: str) -> list[list[object]]:
    command = [sys.executable, PROGRAMS / "half_finished.py", *arguments]
    done = subprocess.run(command, cwd=home, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in re.findall(r"BATCH (.*)", done.stdout)]


def test_the_remaining_steps_have_the_same_samples_and_random_numbers(tmp_path: Path) -> None:
    with zipfile.ZipFile(released_wheel("0.7.0")) as wheel:
        wheel.extractall(tmp_path / "release")
    before = batches(tmp_path, "whole", "stopped:13", PYTHONPATH=str(tmp_path / "release"))
    assert (tmp_path / "stopped/seamark-checkpoints/step_00000012.ckpt").exists()
    remaining = [batch for directory, *batch in before if directory == "whole" and batch[1] >= 12]
    assert len(remaining) == 24
    assert [batch for _, *batch in batches(tmp_path, "stopped")] == remaining
