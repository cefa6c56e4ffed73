"""An unchanged script with a loop of its own has the bits of torchrun with ``--auto-resume`` on GPUs."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.proofs import size
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(900), pytest.mark.proof]


@pytest.mark.parametrize("kind", size(["fsdp"], ["fsdp", "ddp"]))
def test_faults_change_no_step_and_no_variable(home: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    command = [PROGRAMS / "own_loops" / "on_ranks.py", kind, "cuda"]
    terminal = train_with_faults(home, "backward:4,evaluation:6", command)
    check_same_training(home / "out", train_plainly(home / "plain", command))
    assert (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal
