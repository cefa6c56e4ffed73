"""Unchanged scripts for the trainers of transformers and Lightning end as under torchrun."""

import pytest

from support.unchanged_scripts import UNCHANGED, check_same_training, train_plainly, train_with_faults


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("framework", "arguments"), [("transformers", []), ("lightning", ["ddp"])])
def test_a_trainer_resumes_after_a_kill(tmp_path, framework, arguments):
    command = [UNCHANGED / f"with_{framework}.py", *arguments]
    assert "auto-resume is attached to Trainer" in train_with_faults(tmp_path, "backward:8", command)
    (repeated,) = check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", command))
    assert repeated < 8
