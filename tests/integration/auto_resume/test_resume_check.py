"""The check of a resume can fail: one of two ranks loses one part of its state, and the verdict is "differs"."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.failure_suite import ADAPTERS, SCRIPTS, run_job

pytestmark = pytest.mark.timeout(900)

EVIDENCE = {
    "RNG": "another RNG state of torch",
    "position": "another batch",
    "optimizer": "another optimizer state",
    "scheduler": "learning rate",
    "variable": "loss",
}


def drill(home: Path, name: str, part: str) -> str:
    adapter = ADAPTERS[name]
    command = [SCRIPTS / "without_a_part.py", part, *adapter.command]
    # Ranks at different positions have different numbers of batches left, so only a fall lets that run end.
    accepts = () if part == "position" else ("--accept-difference",)
    adapter = adapter._replace(command=command, options=(*adapter.options, "--drill", *accepts))
    return run_job(home, adapter, home / "out", "none")


@pytest.fixture(autouse=True)
def without_gpus(monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


@pytest.mark.parametrize("part", EVIDENCE)
@pytest.mark.parametrize("name", ["custom", "transformers", "lightning"])
def test_a_dropped_part_is_found(tmp_path: Path, name: str, part: str) -> None:
    terminal = drill(tmp_path, name, part)
    start = "falls back to a replay from step 0, because" if part == "position" else "warning:"
    difference = re.search(rf"{start} the resumed run differs from step \d+ on, on rank 1: (.*?)\. [A-Z]", terminal)
    assert difference, terminal
    assert EVIDENCE[part] in difference[1]


@pytest.mark.parametrize("name", ["custom", "transformers", "lightning"])
def test_a_whole_restore_is_identical(tmp_path: Path, name: str) -> None:
    terminal = drill(tmp_path, name, "nothing")
    # Rank 0 may have recorded the step before which rank 1 died.
    assert re.search("checked [89] repeated steps: identical", terminal), terminal
    assert not re.search("warning|Not restored", terminal), terminal
