"""The check of a resume can fail: one of two ranks loses one part of its state, and the verdict is "differs"."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.failure_suite import ADAPTERS, SCRIPTS, run_job
from support.proofs import size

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


@pytest.mark.proof
@pytest.mark.parametrize("part", size(["position", "optimizer"], EVIDENCE))
@pytest.mark.parametrize("name", size(["custom"], ["custom", "transformers", "lightning"]))
def test_a_dropped_part_is_found(tmp_path: Path, name: str, part: str) -> None:
    terminal = drill(tmp_path, name, part)
    start = "falls back to a replay from step 0, because" if part == "position" else "warning:"
    difference = re.search(rf"{start} the resumed run differs from step \d+ on, on rank 1: (.*?)\. [A-Z]", terminal)
    assert difference, terminal
    assert EVIDENCE[part] in difference[1]
