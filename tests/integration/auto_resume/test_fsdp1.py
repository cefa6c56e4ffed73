"""Custom loops with FSDP1. ``test_failures.py`` has the usual ones, and these have state that FSDP1 hides."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = PROGRAMS / "own_loops" / "with_fsdp1.py"
PRELOAD = ("--preload", "numpy,torch,torch._dynamo,torch.distributed.fsdp")


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", ["FULL_SHARD", "SHARD_GRAD_OP original", "NO_SHARD original"])
def test_kills_and_a_sigterm_change_no_step(tmp_path: Path, kind: str) -> None:
    command, faults = [SCRIPT, *kind.split()], "backward:2,evaluation:6,term:9"
    terminal = train_with_faults(tmp_path, faults, command, *PRELOAD, code=143)
    assert terminal.count("auto-resume is attached to the loop") == terminal.count("note:") == 1, terminal
    terminal += train_with_faults(tmp_path, faults, command, *PRELOAD)
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", command))[-1] == 0
    assert ("warning:" in terminal, "Not restored" in terminal) == (False, False), terminal


def test_another_number_of_ranks_and_an_export_are_refused_and_the_state_is_kept(tmp_path: Path) -> None:
    command, faults = [SCRIPT, "FULL_SHARD", "original"], "term:4"
    train_with_faults(tmp_path, faults, command, *PRELOAD, code=143)
    for ranks in (1, 3):
        terminal = train_with_faults(tmp_path, faults, command, *PRELOAD, ranks=ranks, code=3)
        assert "FSDP1 has flattened model.0.weight: continue with as many ranks as before" in terminal
    (directory,) = tmp_path.rglob("_seamark-*")
    export = [sys.executable, "-m", "seamarkd.cli", "checkpoints", "export", directory, tmp_path / "model.pt"]
    exported = subprocess.run(export, capture_output=True, text=True, check=False)
    assert "FSDP1 has flattened the parameters of model" in exported.stderr, exported
    assert "the training continues from" in train_with_faults(tmp_path, faults, command, *PRELOAD)


SET_UP = """\
import torch
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy

def build():
    layers = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    strategy = ShardingStrategy.SHARD_GRAD_OP
    return FullyShardedDataParallel(layers, None, strategy, device_id=torch.device("cpu"), use_orig_params=True)

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
"""
ADVERSARIAL = """\
maker, judge = build(), build()
of_maker, of_judge = (torch.optim.Adam(model.parameters(), 0.01) for model in (maker, judge))
for step in range(10):
    made = maker(torch.randn(4, 8))
    of_judge.zero_grad()
    judge(made.detach()).square().mean().backward()
    of_judge.step()
    of_maker.zero_grad()
    (1 - judge(made)).square().mean().backward()
    of_maker.step()
"""
IN_BACKWARD = """\
model = build()
for weight in model.parameters():
    torch.distributed.optim._apply_optimizer_in_backward(torch.optim.SGD, [weight], {"lr": 0.1}, register_hook=False)
optimizers = [weight._in_backward_optimizers for weight in model.parameters()]
for step in range(10):
    model(torch.randn(4, 8)).square().mean().backward()
    assert optimizers
"""


def test_one_model_is_updated_between_the_forward_and_the_backward_pass_of_another(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(SET_UP + ADVERSARIAL)
    terminal = train_with_faults(tmp_path, "backward:7,update:14", [script], *PRELOAD)
    check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", [script]), updates=2)
    assert (terminal.count("note:"), terminal.count("resumed from step")) == (1, 2), terminal


def test_an_optimizer_inside_of_the_backward_pass_trains_without_snapshots(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(f"import torch.distributed.optim\n{SET_UP}{IN_BACKWARD}")
    terminal = train_with_faults(tmp_path, "none", [script], *PRELOAD)
    assert "without auto-resume, because its optimizer steps inside of FSDP1's backward pass" in terminal
