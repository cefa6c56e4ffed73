"""What each file operation does in each phase of a run. These tests need neither torch nor a disk."""

import itertools
import subprocess
import sys

import pytest

from seamark._auto.files import policy
from seamark._auto.files.policy import ROWS, Action, FileKind, Operation, action_for
from seamark._auto.phases import NO_REPLAY, RunPhase

CASES = {
    # The situation: the phase, the kinds of the file, the operation and the action.
    "setup looks for last.pt, which training wrote": "REPEATED_SETUP FUTURE+OWN LOOK HIDE",
    "setup reads it": "REPEATED_SETUP FUTURE+OWN READ HIDE",
    "a repeated step lists the samples of later steps": "TRAINING FUTURE+OWN LIST HIDE",
    "a step of a finished loop does so": "REPEATED_STEPS FUTURE+OWN LIST HIDE",
    "a step reads such a file by name": "TRAINING FUTURE+OWN READ PASS",
    "a step looks for the marker of its failure": "TRAINING FUTURE+MARKER LOOK PASS",
    "a step lists the directory of that marker": "TRAINING FUTURE+MARKER LIST HIDE",
    "a fold is evaluated with the best.pt that the next one replaces": "REPEATED_AFTER_LOOP OWN LOAD READ_FIRST",
    "the first evaluation of that fold": "AFTER_LOOP OWN READ READ_FIRST",
    "a checkpoint of a later loop has no first version": "REPEATED_AFTER_LOOP FUTURE+OWN LOAD PASS",
    "setup creates a folder with a new date": "REPEATED_SETUP NEW CREATE LINK",
    "a step creates a new file": "TRAINING NEW CREATE PASS",
    "setup creates its output folder again": "REPEATED_SETUP FOLDER+EMPTY_FOLDER MAKE_FOLDER SKIP",
    "a repeated step creates the folder of its checkpoint": "TRAINING FOLDER MAKE_FOLDER SKIP",
    "a step creates the empty folder that says that it has failed": "TRAINING FOLDER+EMPTY_FOLDER MAKE_FOLDER PASS",
    "setup creates the symlink latest again": "REPEATED_SETUP SYMLINK MAKE_LINK SKIP",
    "setup first removes that symlink": "REPEATED_SETUP EARLIER+RECENT+SYMLINK+SETUP_SYMLINK REMOVE PASS",
    "setup opens a table for appending": "REPEATED_SETUP EARLIER EXTEND APPEND",
    "setup would empty its log": "REPEATED_SETUP EARLIER+LOG REOPEN APPEND",
    "a step empties its log": "TRAINING EARLIER+LOG REOPEN PASS",
    "setup logs its first evaluation again": "REPEATED_SETUP CURVES LOG_POINT SKIP",
    "an epoch's start saves a checkpoint again": "REPEATED_TOP EARLIER SAVE DIVERT",
    "it does so although the script resumes itself": "REPEATED_TOP EARLIER+SCRIPT_STATE SAVE DIVERT",
    "it rewrites the labels that the repeated steps read": "REPEATED_TOP EARLIER+BEFORE_SNAPSHOT WRITE DIVERT",
    "it rewrites a file that a later epoch has changed": "REPEATED_TOP EARLIER WRITE PASS",
    "setup empties a lock file with os.open": "REPEATED_SETUP EARLIER+LATER_OUTPUT TRUNCATE PASS",
    "setup saves the untrained weights as best.pt": "REPEATED_SETUP EARLIER+LATER_OUTPUT SAVE DIVERT",
    "a script that has loaded best.pt saves it": "REPEATED_SETUP EARLIER+LATER_OUTPUT+SCRIPT_STATE SAVE PASS",
    "setup writes a configuration with the name of a symlink": "REPEATED_SETUP EARLIER+CONFIGURATION_COPY WRITE DIVERT",
    "the evaluation of a finished loop writes its result again": "REPEATED_AFTER_LOOP EARLIER+RESULT WRITE DIVERT",
    "setup writes its address again": "REPEATED_SETUP EARLIER+RESULT WRITE PASS",
    "setup removes its database": "REPEATED_SETUP EARLIER+UPDATED+RECENT REMOVE SET_ASIDE",
    "setup removes its output folder": "REPEATED_SETUP EARLIER+LATER_OUTPUT+SCRIPT_STATE REMOVE SKIP",
    "setup renames the folder with the state": "REPEATED_SETUP EARLIER+STATE_FOLDER RENAME SKIP",
    "a finished loop rotates its checkpoint": "REPEATED_STEPS EARLIER+STAGE_OUTPUT+RECENT REMOVE PASS",
    "it would remove one that the next loop has saved": "REPEATED_STEPS EARLIER+STAGE_OUTPUT+LATER_OUTPUT REMOVE SKIP",
    "setup removes what compiled code has written": "REPEATED_SETUP EARLIER+RECENT REMOVE SKIP",
    "setup removes a file that is older than the run": "REPEATED_SETUP EARLIER REMOVE PASS",
    "a repeated step removes an old checkpoint again": "TRAINING ROTATED_AWAY REMOVE SKIP",
    "the code after a loop removes a file again": "REPEATED_AFTER_LOOP GONE REMOVE SKIP",
    "a step removes a missing file": "TRAINING GONE REMOVE PASS",
    "a repeated step renames last.pt to best.pt again": "TRAINING GONE REPLACE SKIP",
}


def action_in(case):
    phase, kinds, operation, _ = case.split()
    known = {FileKind.ANY, *(FileKind[name] for name in kinds.split("+"))}
    return action_for(RunPhase[phase], known.__contains__, Operation[operation]).name


@pytest.mark.parametrize("situation", CASES)
def test_the_action_in_a_situation(situation):
    assert action_in(CASES[situation]) == CASES[situation].split()[-1]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.kind.name}-{row.operations[0].name}")
def test_some_situation_fails_without_the_row(row, monkeypatch):
    without = {key: [each for each in rows if each is not row] for key, rows in policy._ROWS_FOR.items()}
    monkeypatch.setattr(policy, "_ROWS_FOR", without)
    assert any(action_in(case) != case.split()[-1] for case in CASES.values())


@pytest.mark.parametrize("phase", NO_REPLAY)
def test_outside_of_a_replay_a_write_is_not_even_classified(phase):
    for operation in (Operation.WRITE, Operation.SAVE, Operation.EXTEND, Operation.REOPEN, Operation.TRUNCATE):
        assert action_for(phase, pytest.fail, operation) is Action.PASS


def test_a_file_of_which_the_run_knows_nothing_is_left_alone():
    for phase, operation in itertools.product(RunPhase, Operation):
        action = action_for(phase, lambda kind: kind is FileKind.ANY, operation)
        assert action is Action.PASS or (operation, action) == (Operation.EXTEND, Action.APPEND)


def test_the_policy_needs_no_torch():
    code = "import sys, seamark._auto.files.policy; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
