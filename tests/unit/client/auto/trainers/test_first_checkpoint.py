"""A checkpoint that a script asks for is used, or the training does not begin."""

from __future__ import annotations

from pathlib import Path

import pytest

from seamark._auto.trainers.own_checkpoints.first_checkpoint import NOTE, check_first_checkpoint


def test_a_training_continues_with_the_script_that_began_it(tmp_path: Path) -> None:
    home, newest = tmp_path / "out", tmp_path / "out" / "checkpoint-5"
    for found in (None, newest, newest):
        check_first_checkpoint(home, found, "pretrained", "resume_from_checkpoint")
    check_first_checkpoint(home, newest, None, "resume_from_checkpoint")
    with pytest.raises(ValueError, match=r"resume_from_checkpoint='other' would not be used: .*out holds a run"):
        check_first_checkpoint(home, newest, "other", "resume_from_checkpoint")


def test_a_new_training_forgets_how_the_last_one_began(tmp_path: Path) -> None:
    for given in ("pretrained", None):
        check_first_checkpoint(tmp_path, None, given, "ckpt_path")
    with pytest.raises(ValueError, match="Leave out ckpt_path to continue from"):
        check_first_checkpoint(tmp_path, tmp_path / "step_5.ckpt", "pretrained", "ckpt_path")


def test_the_newest_checkpoint_can_be_passed_explicitly_and_stays_accepted_later(tmp_path: Path) -> None:
    check_first_checkpoint(tmp_path, tmp_path / "step_5.ckpt", tmp_path / "step_5.ckpt", "ckpt_path")
    check_first_checkpoint(tmp_path, tmp_path / "step_9.ckpt", tmp_path / "step_5.ckpt", "ckpt_path")
    assert (tmp_path / NOTE).read_text() == str(tmp_path / "step_5.ckpt")
    with pytest.raises(ValueError, match="would not be used"):
        check_first_checkpoint(tmp_path, tmp_path / "step_9.ckpt", tmp_path / "step_7.ckpt", "ckpt_path")


def test_after_a_fault_a_script_may_find_a_checkpoint_that_was_not_there_at_first(tmp_path: Path) -> None:
    newest = tmp_path / "step_5.ckpt"
    check_first_checkpoint(tmp_path, None, None, "ckpt_path")
    check_first_checkpoint(tmp_path, newest, "last.ckpt", "ckpt_path", restarted=True)
    for restarted in (False, True, True):
        with pytest.raises(ValueError, match="would not be used"):
            check_first_checkpoint(tmp_path, newest, "last.ckpt", "ckpt_path", restarted=restarted)
    check_first_checkpoint(tmp_path, newest, None, "ckpt_path")
    assert list(tmp_path.iterdir()) == []
