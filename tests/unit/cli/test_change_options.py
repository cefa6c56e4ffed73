"""The options that change a run: their variables, their errors, and the identity of the new run."""

import click
import pytest

from seamark._auto.record.directory import BEGUN_ANEW, IN_POD, is_repeated_start
from seamark._auto.record.events import Note
from seamark._auto.record.names import identity_of
from seamark._base.environment import AUTO_RESUME, FROM_SCRATCH, RESUME_STEP, SKIP_STEPS
from seamarkd.cli.run.changes import change_variables, from_scratch_variables


def variables(parent=None, step=None, skipped=(), env=(AUTO_RESUME,), from_scratch=False):
    return change_variables(dict.fromkeys(env, "1"), parent, step, skipped, from_scratch=from_scratch)


def test_a_step_rolls_back_only_a_run_without_a_parent():
    assert variables(step=5, skipped=["7:9", "10:11, 20:30"]) == {RESUME_STEP: "5", SKIP_STEPS: "7:9,10:11,20:30"}
    assert RESUME_STEP not in variables("/a", 5)


@pytest.mark.parametrize("text", ["", "5", "5:5", "6:5", "-1:3", "1:2:3", "a:b", "1:2,", "1-2"])
def test_a_wrong_range_is_explained(text):
    with pytest.raises(click.UsageError, match="write A:B"):
        variables(skipped=[text])


@pytest.mark.parametrize("given", [{"parent": "/a"}, {"skipped": ["1:2"]}])
def test_an_option_without_effect_is_refused(given):
    with pytest.raises(click.UsageError, match="only with --auto-resume"):
        variables(env=(), **given)


def test_each_way_to_start_from_a_parent_is_another_run():
    runs = [variables(), variables("/a"), variables("/b"), variables("/a", 5), variables("/a", 5, ["7:9"])]
    assert len({identity_of(["train.py"], each) for each in runs}) == len(runs)
    assert identity_of(["train.py"], variables(step=5, skipped=["7:9"])) == identity_of(["train.py"], {})


@pytest.mark.parametrize("environ", [{"SLURM_RESTART_COUNT": "1"}, {"AWS_BATCH_JOB_ATTEMPT": "2"}])
def test_a_job_that_its_scheduler_has_repeated_does_not_start_from_scratch(environ):
    assert from_scratch_variables(environ, has_terminal=False) == {}


def test_only_a_new_container_without_a_terminal_repeats_from_scratch():
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
    here = from_scratch_variables(pod, has_terminal=False)[FROM_SCRATCH]
    typed = from_scratch_variables(pod, has_terminal=True)[FROM_SCRATCH]
    earlier = [Note(BEGUN_ANEW, f"{IN_POD}train-0 17")]
    assert is_repeated_start(earlier, here)
    assert not is_repeated_start(earlier, typed)
    assert not is_repeated_start([Note(BEGUN_ANEW, here)], here)
    assert not is_repeated_start([Note(BEGUN_ANEW, typed)], here)
    assert not is_repeated_start([], here)
