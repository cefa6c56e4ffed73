"""An unchanged script of transformers with DeepSpeed has the bits of torchrun with ``--auto-resume``.

This runs only where DeepSpeed is installed. The precisions of GPUs are in tests/gpu/test_deepspeed_on_gpus.py.
"""

from __future__ import annotations

import functools
from pathlib import Path

import pytest

from support.proofs import size
from support.unchanged_scripts import check_same_training, train_plainly, train_with_faults
from support.verifying import verifying
from support.with_deepspeed import PRELOAD, SCRIPT, check_engines, check_kills, needs_deepspeed, updates_per_step

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(600), needs_deepspeed]

KILLED_AT_THE_END = f"""
import os, runpy, torch
runpy.run_path({str(SCRIPT)!r}, run_name="__main__")
if os.environ["RANK"] == "0" and not os.path.exists("first.json"):
    os.rename("result.json", "first.json")
    os.kill(os.getpid(), 9)
torch.distributed.barrier()
"""


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return functools.cache(lambda kind: train_plainly(tmp_path_factory.mktemp("plain"), [SCRIPT, *kind.split()]))


@pytest.mark.proof
def test_an_engine_goes_on_from_the_state_of_another_or_is_refused() -> None:
    check_engines()


@pytest.mark.proof
@pytest.mark.parametrize("kind", size([], ["zero1 own", "zero2 peft", "zero3"]))
def test_faults_change_no_step_no_log_and_no_checkpoint(tmp_path: Path, plain, kind: str) -> None:
    if "peft" in kind:
        pytest.importorskip("peft")
    check_kills(tmp_path, kind, plain(kind), *PRELOAD)


def test_after_sigterm_the_same_ranks_continue_from_the_disk_and_others_are_refused(tmp_path, monkeypatch, plain):
    # The record of the unfinished run stays where the job has started.
    monkeypatch.chdir(tmp_path)
    command, term = [SCRIPT, "zero3"], f"term:{7 * updates_per_step(plain('zero3'))}"
    train_with_faults(tmp_path, term, command, *PRELOAD, code=143)
    terminal = train_with_faults(tmp_path, term, command, *PRELOAD, ranks=1, code=3)
    assert "the saved state of 2 ranks can't be resharded for the current 1" in terminal
    # After the training, when DeepSpeed has loaded the best checkpoint, a kill repeats no step.
    (script := tmp_path / "killed_at_the_end.py").write_text(KILLED_AT_THE_END)
    train_with_faults(tmp_path, term, [script, "zero3"], *PRELOAD)
    assert (tmp_path / "out/first.json").exists()
    assert check_same_training(tmp_path / "out", plain("zero3")) == [0]


def test_without_zero_it_trains_as_without_the_flag_and_says_so(tmp_path: Path, plain) -> None:
    terminal = train_with_faults(tmp_path, "none", [SCRIPT, "zero0"], *PRELOAD)
    assert "runs without auto-resume, because it uses DeepSpeed without ZeRO" in terminal
    assert "is attached" not in terminal
    check_same_training(tmp_path / "out", plain("zero0"))


@pytest.mark.proof
@pytest.mark.parametrize("kind", size([], ["zero1", "zero2", "zero3 one-batch"]))
def test_verify_finds_equal_bits(tmp_path: Path, kind: str) -> None:
    with verifying(tmp_path, "--nproc-per-node", "2", "--auto-resume", *PRELOAD, SCRIPT, *kind.split()) as process:
        output, _ = process.communicate(timeout=560.0)
    assert process.returncode == 0, output
    assert "EQUAL bit by bit" in output
    assert output.count("1 step repeated") + output.count("0 steps repeated") == 3, output
