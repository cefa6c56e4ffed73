"""An unchanged script of transformers has the bits of torchrun with ``--auto-resume`` on GPUs, also with FSDP."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import size
from support.unchanged_scripts import (
    FAULTS,
    PRELOAD,
    WITH_TRANSFORMERS,
    check_same_training,
    train_plainly,
    train_with_faults,
)
from support.verifying import verify

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(900), pytest.mark.proof]

SHARDED = [pytest.param("fsdp", marks=pytest.mark.release), "fsdp1"]


@pytest.fixture(autouse=True)
def _deterministic_cublas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


@pytest.mark.parametrize("kind", size(SHARDED, [*SHARDED, "peft", "fsdp peft", "fsdp1 peft", "fp16"]))
def test_faults_change_no_step_no_log_and_no_checkpoint(home: Path, kind: str) -> None:
    if "peft" in kind:
        pytest.importorskip("peft")
    command = [WITH_TRANSFORMERS, *kind.split()]
    terminal = train_with_faults(home, FAULTS, command, *PRELOAD)
    check_same_training(home / "out", train_plainly(home / "plain", command))
    assert (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal
    assert ("FSDP1" in terminal, "FSDP2" in terminal) == ("fsdp1" in kind.split(), "fsdp" in kind.split())


@pytest.mark.parametrize("kind", size([], ["fsdp"]))
def test_verify_finds_equal_bits(home: Path, kind: str) -> None:
    code, output = verify(home, "--nproc-per-node", "2", "--auto-resume", *PRELOAD, WITH_TRANSFORMERS, kind)
    assert code == 0, output
    assert "EQUAL bit by bit" in output
    assert output.count("1 step repeated") + output.count("0 steps repeated") == 3, output
