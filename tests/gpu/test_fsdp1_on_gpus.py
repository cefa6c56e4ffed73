"""A custom loop with FSDP1 has the bits of torchrun on GPUs, which Accelerate and offloading need."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(900)]

PRELOAD = ("--preload", "numpy,torch,torch._dynamo,torch.distributed.fsdp")


@pytest.mark.parametrize("kind", ["accelerate", "accelerate original", "offload original"])
def test_kills_and_a_sigterm_change_no_step(home: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    command = [PROGRAMS / "own_loops" / "with_fsdp1.py", "FULL_SHARD", "cuda", *kind.split()]
    faults = "backward:3,evaluation:6,term:9"
    terminal = train_with_faults(home, faults, command, *PRELOAD, code=143)
    assert terminal.count("auto-resume is attached to the loop") == terminal.count("note:") == 1, terminal
    terminal += train_with_faults(home, faults, command, *PRELOAD)
    assert check_same_training(home / "out", train_plainly(home / "plain", command))[-1] == 0
    assert ("warning:" in terminal, "Not restored" in terminal) == (False, False), terminal
