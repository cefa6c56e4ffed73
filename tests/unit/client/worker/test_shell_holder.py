"""When a command's shell can go on after a failure."""

from __future__ import annotations

import pytest

from seamark._worker.shell.holder import ShellProgram, changes_between, set_to_continue

TRAINING = ShellProgram(can_restart=True, first_set=3)
HELPER = ShellProgram(can_restart=True)
FILTER = ShellProgram(can_restart=False)


@pytest.mark.parametrize(
    ("programs", "number"),
    [([TRAINING], 3), ([HELPER, TRAINING], 3), ([], 0), ([HELPER], 0), ([TRAINING, FILTER], 0), ([TRAINING] * 2, 0)],
)
def test_one_program_must_train_and_all_must_be_able_to_restart(programs, number):
    assert set_to_continue(programs, ["SEAMARK_GENERATION"]) == number


@pytest.mark.parametrize("name", ["MASTER_PORT", "NODE_RANK", "CUDA_VISIBLE_DEVICES"])
def test_a_shell_has_used_its_place_in_the_job(name):
    assert set_to_continue([TRAINING], changes_between({name: "0"}, {name: "1"})) == 0
    assert set_to_continue([TRAINING], changes_between({name: "0"}, {name: "0"})) == 3


def test_changes_include_new_and_removed_variables():
    assert changes_between({"A": "1", "B": "2"}, {"B": "2", "C": "3"}) == {"A": None, "C": "3"}
