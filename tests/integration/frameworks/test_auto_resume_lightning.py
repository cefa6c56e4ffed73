"""An unchanged script of Lightning has the bits of torchrun with ``--auto-resume``, whenever a rank is killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.unchanged_scripts import UNCHANGED, check_same_training, train_plainly, train_with_faults
from support.verifying import verify

pytestmark = [pytest.mark.long, pytest.mark.inprocess, pytest.mark.timeout(600)]

SCRIPT = UNCHANGED / "with_lightning.py"
FAULTS = "backward:3,save:6,update:12,evaluation:18"
"""In the middle of an epoch, in a save, at the end of an epoch and in a validation."""
PRELOAD = ("--preload", "numpy,torch,torch._dynamo,torch.distributed.fsdp,lightning.pytorch")
"""Cheaper for two cores than a spare process for each rank that imports these."""


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "tensor", "gan pytorch_lightning"])
def test_kills_and_a_sigterm_change_no_step_no_log_and_no_checkpoint(tmp_path: Path, kind: str) -> None:
    command, faults = [SCRIPT, *kind.split()], f"{FAULTS},term:20"
    terminal = train_with_faults(tmp_path, faults, command, *PRELOAD, code=143)
    assert "auto-resume is attached to Trainer (Lightning" in terminal
    assert "not tested" not in terminal
    assert kind != "ddp" or (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal
    assert "to start again, remove" in train_with_faults(tmp_path, faults, command, *PRELOAD)
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", command))[-1] == 0
    assert not list(tmp_path.glob("out/_seamark*"))


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "tensor"])
def test_verify_finds_equal_bits(tmp_path: Path, kind: str) -> None:
    code, output = verify(tmp_path, "--nproc-per-node", "2", "--auto-resume", *PRELOAD, SCRIPT, kind)
    assert code == 0, output
    assert "EQUAL bit by bit" in output
    assert output.count("1 step repeated") + output.count("0 steps repeated") == 3, output
