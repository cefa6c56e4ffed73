"""An unchanged script of transformers has the bits of torchrun with ``--auto-resume``, whenever a rank is killed."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from support.standalone import standalone
from support.unchanged_scripts import (
    PRELOAD,
    WITH_TRANSFORMERS,
    check_same_training,
    train_plainly,
    train_with_faults,
)
from support.verifying import verify

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(600)]

WITH_PEFT = pytest.param("peft", marks=pytest.mark.skipif(not importlib.util.find_spec("peft"), reason="needs PEFT"))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["", WITH_PEFT])
def test_kills_and_a_sigterm_change_no_step_no_log_and_no_checkpoint(tmp_path: Path, kind: str) -> None:
    command, faults = [WITH_TRANSFORMERS, *kind.split()], "backward:3,evaluation:5,update:6,save:10,term:12"
    terminal = train_with_faults(tmp_path, faults, command, *PRELOAD, code=143)
    assert (terminal.count("note:"), terminal.count("Not restored")) == (1, 0), terminal
    assert "auto-resume is attached to Trainer (transformers" in terminal
    assert "trained/_seamark or use --from-scratch" in train_with_faults(tmp_path, faults, command, *PRELOAD)
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", command))[-1] == 0
    assert not (tmp_path / "out/trained/_seamark").exists()


def test_a_script_without_a_trainer_is_told_so(tmp_path: Path) -> None:
    script = tmp_path / "own_loop.py"
    script.write_text("import torch\ntorch.optim.SGD([torch.nn.Parameter(torch.ones(1))]).step()\n")
    with standalone(tmp_path, "--auto-resume", script=script) as run:
        assert run.finish() == 0
        assert "--auto-resume has found no training" in run.text()


UNSEEDED = """
import os, pathlib, random, numpy, torch
drawn = pathlib.Path(__file__).with_name("drawn")
is_first = not drawn.exists()
print(random.random(), numpy.random.rand(), torch.rand(1).item(), file=drawn.open("a"), flush=True)
if is_first:
    os.kill(os.getpid(), 9)
"""


def test_a_script_without_a_seed_draws_the_same_numbers_after_a_fault(tmp_path: Path) -> None:
    (script := tmp_path / "unseeded.py").write_text(UNSEEDED)
    with standalone(tmp_path, "--nproc-per-node", "1", "--auto-resume", script=script) as run:
        assert run.finish() == 0
    first, second = (tmp_path / "drawn").read_text().splitlines()
    assert first == second


@pytest.mark.long
@pytest.mark.parametrize("kind", ["", WITH_PEFT])
def test_verify_finds_equal_bits(tmp_path: Path, kind: str) -> None:
    code, output = verify(
        tmp_path, "--nproc-per-node", "2", "--auto-resume", *PRELOAD, WITH_TRANSFORMERS, *kind.split()
    )
    assert code == 0, output
    assert "EQUAL bit by bit" in output
    assert output.count("1 step repeated") + output.count("0 steps repeated") == 3, output
