"""A custom loop around ``deepspeed.initialize`` has the bits of torchrun with ``--auto-resume``.

This runs only where DeepSpeed is installed. fp16 is in tests/gpu/test_deepspeed_on_gpus.py.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from seamarkd.cli.checkpoints import checkpoints
from support.around_deepspeed import SCRIPT, check_failures, result_in
from support.unchanged_scripts import train_plainly, train_with_faults
from support.with_deepspeed import needs_deepspeed

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(900), needs_deepspeed]

PRELOAD = "numpy,torch,torch._dynamo,torch.utils.cpp_extension,deepspeed,deepspeed.runtime.zero.stage3"


@pytest.mark.parametrize(
    ("kind", "ranks"),
    [
        ("zero0 bf16 next configured", 1),
        ("zero1 accelerate", 2),
        ("zero2 configured two-loops", 2),
        ("zero3 average", 2),
    ],
)
def test_failures_change_no_weight_no_log_and_no_checkpoint(tmp_path: Path, kind: str, ranks: int) -> None:
    check_failures(tmp_path, kind, PRELOAD, ranks=ranks)


@pytest.mark.parametrize("stage", ["zero2", "zero3"])
def test_one_kill_changes_nothing(tmp_path: Path, stage: str) -> None:
    """The short check for each older release."""
    command = [SCRIPT, stage]
    plain = train_plainly(tmp_path / "plain", command)
    terminal = train_with_faults(tmp_path, "update:12", command, "--preload", PRELOAD)
    assert result_in(tmp_path / "out") == result_in(plain), terminal
    assert "resumed from step" in terminal
    assert terminal.count("note:") == terminal.count("note: auto-resume is attached") == 1, terminal


def test_an_export_merges_the_partitions(tmp_path: Path) -> None:
    location = str(tmp_path / "snapshots")
    train_with_faults(tmp_path, "none", [SCRIPT, "zero2"], "--preload", PRELOAD, "--checkpoint-dir", location)
    CliRunner().invoke(checkpoints, ["export", location, str(tmp_path / "model.pt")], catch_exceptions=False)
    weights = [weight.flatten() for _, weight in sorted(torch.load(tmp_path / "model.pt").items(), key=place_in_model)]
    assert torch.cat(weights).tolist() == result_in(tmp_path / "out")[0]["weights"]


def place_in_model(entry: tuple[str, torch.Tensor]) -> tuple[str, bool]:
    layer, _, kind = entry[0].partition(".")
    return layer, kind == "bias"


def test_another_number_of_ranks_is_refused(tmp_path: Path) -> None:
    options = ("--preload", PRELOAD, "--checkpoint-dir", str(tmp_path / "snapshots"))
    train_with_faults(tmp_path, "term:8", [SCRIPT, "zero2"], *options, code=143)
    terminal = train_with_faults(tmp_path, "term:8", [SCRIPT, "zero2"], *options, ranks=1, code=3)
    assert "the saved state of 2 ranks can't be resharded for the current 1" in terminal


def test_the_pipeline_engine_trains_as_without_the_flag_and_says_so(tmp_path: Path) -> None:
    terminal = train_with_faults(tmp_path, "none", [SCRIPT, "zero0", "pipeline"], "--preload", PRELOAD, ranks=1)
    assert "runs without auto-resume, because it uses DeepSpeed's PipelineEngine" in terminal
    assert "is attached" not in terminal
