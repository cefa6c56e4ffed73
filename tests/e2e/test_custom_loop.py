"""An unchanged script with a custom loop ends as under torchrun."""

import sys

from support.launchers import run_with_faults
from support.stored_trainings import check_stored_training
from support.unchanged_scripts import CUSTOM_LOOP, check_same_training, train_with_faults


def test_it_resumes_after_a_kill(tmp_path, plain):
    assert "auto-resume is attached to the loop" in train_with_faults(tmp_path, "update:8", CUSTOM_LOOP)
    (repeated,) = check_same_training(tmp_path / "out", plain)
    assert repeated < 8


def test_it_resumes_below_another_launcher(tmp_path, plain):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    run_with_faults(tmp_path, "backward:8", [*torchrun, "--nproc-per-node", "2", *CUSTOM_LOOP])
    (repeated,) = check_same_training(tmp_path / "out", plain)
    assert repeated < 8


def test_it_resumes_from_the_checkpoint_of_an_earlier_release(tmp_path):
    check_stored_training(tmp_path, "0.7.0", "auto-resume-divided")
