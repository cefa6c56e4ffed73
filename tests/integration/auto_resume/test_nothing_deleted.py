"""Checkpoints and the files of another project stay after a rollback, in a copy, and in a repeated pod."""

import re
import shutil

import pytest

from seamark._auto.record.directory import IN_POD, saved_steps
from support.trials import KILLED, read, tree, write

OPENS_LOG = "os.makedirs(folder, exist_ok=True)\nlog = open(f'{folder}/steps.csv', 'w')"
LOGS = "print(epoch, step, total, sep=',', file=log, flush=True)"


def stop(trial, out, script, moment, **order):
    assert trial(out, script, kill_at=moment, **order) == KILLED, read(out)
    assert trial(out, script, ends_job=True) == 0


@pytest.mark.parametrize("folder", ["'../results'", "Path.cwd().parent / 'results'"])
@pytest.mark.parametrize("carry", [shutil.copytree, shutil.move])
def test_a_folder_beside_the_working_directory_goes_with_its_project(trial, tmp_path, script, folder, carry):
    write(script, f"folder = {folder}\n{OPENS_LOG}", step=LOGS)
    for name in ("plain", "first"):
        (tmp_path / name).mkdir()
    assert trial(tmp_path / "plain/src", script, resumes=False) == 0
    stop(trial, tmp_path / "first/src", script, 9)
    for before, after, moment in (("first", "second", 7), ("second", "third", 0)):
        carry(tmp_path / before, tmp_path / after)
        original = tree(tmp_path / before)
        if moment:
            stop(trial, tmp_path / after / "src", script, moment)
        else:
            assert trial(tmp_path / after / "src", script) == 0
        assert tree(tmp_path / before) == original
    assert tree(tmp_path / "third") == tree(tmp_path / "plain"), read(tmp_path / "third/src")
    assert read(tmp_path / "third/src", "moments").count("u") < 16


def test_a_folder_with_a_fixed_path_stays_behind_a_moved_project(trial, tmp_path, script):
    write(script, f"folder = '{tmp_path}/results'\n{OPENS_LOG}", step=LOGS)
    assert trial(tmp_path / "plain", script, resumes=False) == 0
    expected = read(tmp_path, "results/steps.csv")
    shutil.rmtree(tmp_path / "results")
    stop(trial, tmp_path / "src", script, 13)
    (tmp_path / "deeper/results").mkdir(parents=True)
    assert trial((tmp_path / "src").rename(tmp_path / "deeper/src"), script) == 0
    assert read(tmp_path, "results/steps.csv") == expected


def test_a_run_can_start_from_the_checkpoints_that_a_rollback_has_abandoned(trial, tmp_path, script):
    write(script, step="time.sleep(0.03)")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    saves = {"SEAMARK_SAVE_EVERY": "0.01", "SEAMARK_KEPT_SAVES": "20"}
    stop(trial, out := tmp_path / "out", script, 21, variables=saves)
    (state,) = out.glob("_seamark-*/loop-1")
    first, *later = sorted(saved_steps(str(state)))
    for _ in range(2):
        stop(trial, out, script, 9, variables={"SEAMARK_RESUME_STEP": str(first)})
    (abandoned,) = state.glob("abandoned-*")
    assert saved_steps(str(abandoned)) == set(later)
    assert max(saved_steps(str(state))) < later[-1]
    assert trial(out, script, variables={"SEAMARK_KEEP_FINISHED": "1"}) == 0
    assert saved_steps(str(abandoned)) == set(later)

    child = tmp_path / "child"
    assert trial(child, script, variables={"SEAMARK_RESUME_FROM": str(abandoned)}) == 0
    assert f"starts from step {later[-1]} " in read(child)
    for home in (out, child):
        assert [each for each in tree(home) if "_seamark" not in each[0]] == tree(plain)


def test_from_scratch_in_a_pods_command_deletes_once(trial, tmp_path, script):
    stop(trial, out := tmp_path / "out", script, 13)
    stop(trial, out, script, 9, variables={"SEAMARK_FROM_SCRATCH": f"{IN_POD}train-a 1"})
    assert read(out).count("--from-scratch deletes") == 1
    assert trial(out, script, variables={"SEAMARK_FROM_SCRATCH": f"{IN_POD}train-b 2"}) == 0
    assert read(out).count("--from-scratch deletes") == 1
    # The kill may come before the snapshot of its step is complete.
    assert re.search(r"resumed from step [34];", read(out))
