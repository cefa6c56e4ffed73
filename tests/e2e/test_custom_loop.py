"""An unchanged script with a custom loop ends as under torchrun."""

import re
import sys

from support.launchers import run_with_faults
from support.stored_trainings import check_stored_training
from support.unchanged_scripts import CUSTOM_LOOP, check_same_training, train_with_faults

FOUR_LINES = r"""note: auto-resume is attached to the loop at .*, and saves to \S+
job  rank 1 killed by SIGKILL; all workers are restarted
job  resumed from step \d+; lost [^;]+; checked \d+ repeated steps?[^;]*: identical[^;\n]*
job job succeeded: all 2 ranks completed \(.*, 1 restart, lost .*; resumes: 1 identical\)
"""


def test_it_resumes_after_a_kill_and_says_so_in_four_lines(tmp_path, plain):
    train_with_faults(tmp_path, "update:8", CUSTOM_LOOP)
    terminal = (tmp_path / "output").read_text()
    assert re.fullmatch(FOUR_LINES, terminal), terminal
    (repeated,) = check_same_training(tmp_path / "out", plain)
    assert repeated < 8


def test_it_resumes_below_another_launcher(tmp_path, plain):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    run_with_faults(tmp_path, "backward:8", [*torchrun, "--nproc-per-node", "2", *CUSTOM_LOOP])
    (repeated,) = check_same_training(tmp_path / "out", plain)
    assert repeated < 8


def test_it_resumes_from_the_checkpoint_of_an_earlier_release(tmp_path):
    check_stored_training(tmp_path, "0.7.0", "auto-resume-divided")
