"""A training continues from a checkpoint only if it is complete."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import torch

from seamark._auto.trainers.own_checkpoints.framework_checkpoints import (
    is_torn,
    newest_of_trainer,
    of_lightning,
    outdated_of_lightning,
)


def test_a_checkpoint_that_the_trainer_has_not_completed_is_left_out(tmp_path: Path) -> None:
    assert newest_of_trainer(tmp_path / "none") is None
    for name, text in {"5": "{}", "10": "{}", "9": "{}", "15": '{"glo', "20": None, "20-old": "{}"}.items():
        (tmp_path / f"checkpoint-{name}").mkdir()
        if text is not None:
            (tmp_path / f"checkpoint-{name}" / "trainer_state.json").write_text(text)
    assert newest_of_trainer(tmp_path) == tmp_path / "checkpoint-10"


def test_a_torn_checkpoint_that_a_script_has_found_is_left_out(tmp_path: Path) -> None:
    assert not is_torn(True, tmp_path)
    for name in ("checkpoint-5", "checkpoint-10"):
        (tmp_path / name).mkdir()
        assert is_torn(str(tmp_path / name), tmp_path)
    assert is_torn(True, tmp_path)
    (tmp_path / "checkpoint-5" / "trainer_state.json").write_text("{}")
    asked = {True: False, None: False, "pretrained": False, tmp_path / "checkpoint-5": False}
    assert {given: is_torn(given, tmp_path) for given in asked} == asked


def test_a_checkpoint_with_a_torn_random_state_is_left_out(tmp_path: Path) -> None:
    for checkpoint in (tmp_path / "checkpoint-5", tmp_path / "checkpoint-10"):
        checkpoint.mkdir()
        (checkpoint / "trainer_state.json").write_text("{}")
        for rank in range(2):
            torch.save({"cpu": torch.get_rng_state()}, checkpoint / f"rng_state_{rank}.pth")
    assert newest_of_trainer(tmp_path) == tmp_path / "checkpoint-10"
    torn = tmp_path / "checkpoint-10" / "rng_state_1.pth"
    torn.write_bytes(torn.read_bytes()[:1000])
    assert newest_of_trainer(tmp_path) == tmp_path / "checkpoint-5"


def test_checkpoints_of_lightning_are_in_the_order_of_their_steps(tmp_path: Path) -> None:
    names = ["step_00000005.ckpt", "step_99999999.ckpt", "step_100000000.ckpt"]
    for name in [*reversed(names), "last.ckpt", "step_7.ckpt.tmp"]:
        torch.save({}, tmp_path / name)
    assert [path.name for path in of_lightning(tmp_path)] == names


def test_a_torn_checkpoint_of_lightning_is_left_out_and_removed_when_it_is_old(tmp_path: Path) -> None:
    for step in range(1, 6):
        torch.save({"step": step}, tmp_path / f"step_{step}.ckpt")
    for step in (2, 5):
        torn = tmp_path / f"step_{step}.ckpt"
        torn.write_bytes(torn.read_bytes()[:-1])
    (tmp_path / "step_6.ckpt").mkdir()
    assert [path.name for path in of_lightning(tmp_path)] == ["step_1.ckpt", "step_3.ckpt", "step_4.ckpt"]
    assert [path.name for path in outdated_of_lightning(tmp_path, 2)] == ["step_1.ckpt", "step_2.ckpt"]
    assert outdated_of_lightning(tmp_path, 4) == []


def test_a_checkpoint_of_lightning_can_be_a_directory(tmp_path: Path) -> None:
    for step in (1, 2):
        (tmp_path / f"step_{step}.ckpt").mkdir()
    torch.save({}, tmp_path / "step_1.ckpt" / "meta.pt")
    (tmp_path / "step_2.ckpt" / "latest").touch()
    assert len(of_lightning(tmp_path)) == 2


def test_seamark_imports_no_framework() -> None:
    names = "{'accelerate', 'lightning', 'tensorboard', 'torchdata', 'transformers'}"
    script = f"import sys, seamark; seamark.Wrapper, seamark.unwrapped; print(sorted({names} & set(sys.modules)))"
    assert subprocess.check_output([sys.executable, "-c", script], text=True).strip() == "[]"
