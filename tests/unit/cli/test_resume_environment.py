"""The environment of a job that ``seamark resume`` submits again."""

from __future__ import annotations

import click
import pytest

from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR, FROM_SCRATCH
from seamark._protocol.messages import Submission
from seamarkd.cli.run.resume import environment_for
from seamarkd.common.stored_variables import stored
from support.job_specs import job_spec

SHELL = {"HF_TOKEN": "made-up-1", "ODD": "\udcff", "TMUX_PANE": "%1", CHECKPOINT_DIR: "s3://me:made-up-2@host/run"}
JOB = SHELL | {"PATH": "/env/bin", AUTO_RESUME: "seed", FROM_SCRATCH: "1", "SEAMARK_JOB_SECRET": "made-up-3"}


def resumed(shell, *, has_started=True, accepts=False):
    submission = Submission(1, job_spec(), stored(JOB), "", "", has_started)
    return environment_for(submission, shell, {}, accepts_changes=accepts)


def test_no_secret_is_stored():
    assert "made-up" not in repr(stored(JOB))


def test_another_login_gives_the_job_what_it_had_and_a_new_identity():
    env = resumed(SHELL | {"TMUX_PANE": "%2", "PATH": "/bin", "DEBUG": "1"})
    assert {name for name in env.keys() | JOB.keys() if env.get(name) != JOB.get(name)} == {
        "TMUX_PANE",
        AUTO_RESUME,
        FROM_SCRATCH,
        "SEAMARK_JOB_SECRET",
    }


@pytest.mark.parametrize("has_started", [False, True])
def test_only_a_job_that_never_started_still_has_to_begin_from_scratch(has_started):
    assert (FROM_SCRATCH in resumed(SHELL, has_started=has_started)) is not has_started


def test_another_value_is_named_but_not_shown_and_can_be_accepted():
    shell = SHELL | {"HF_TOKEN": "made-up-4"}
    with pytest.raises(click.UsageError, match=r"this shell: HF_TOKEN\. Set") as raised:
        resumed(shell)
    assert "made-up" not in raised.value.message
    assert resumed(shell, accepts=True)["HF_TOKEN"] == "made-up-4"
