"""pip installs this checkout under running jobs of the last release."""

import json

import pytest

from support.installations import Installation, changed_wheel
from support.released import released_wheel
from support.standalone import wait_for
from support.suite import suite
from support.upgraded_jobs import (
    RESTARTED,
    TWO_RANKS,
    check_tracked_jobs,
    go_on,
    kill_rank_0,
    lives,
    paused,
    restart_daemons,
    right_weights,
    start,
)


@pytest.mark.timeout(500)
def test_tracked_jobs_of_0_6_0_keep_their_release_and_their_step_until_they_move_to_another_node(
    wheel, tmp_path, stack
):
    check_tracked_jobs("0.6.0", wheel, tmp_path, stack)


@pytest.mark.timeout(300)
def test_an_auto_resumed_job_of_0_6_0_survives_the_upgrade_and_a_kill(wheel, tmp_path, stack):
    installation = Installation(tmp_path / "v", released_wheel("0.6.0"))
    made = stack.enter_context(suite(tmp_path / "s", agents=1, slots=2, prefix=installation.prefix))
    options = ("--auto-resume", "--checkpoint-dir", str(tmp_path / "saved"), *TWO_RANKS)
    run = start(stack, made, tmp_path / "custom", "custom", *options)
    before = paused(run, 15)

    installation.install(changed_wheel(wheel, tmp_path))
    restart_daemons(made)
    go_on(run, 15)
    assert paused(run, 25) == before

    kill_rank_0(run)
    wait_for("the other rank to end", lambda: not lives(before[1]))
    go_on(run, 25)
    assert run.finish() == 0, run.text() + run.logs()
    assert RESTARTED not in run.text()
    assert "resumed from step" in run.text()
    for rank in range(2):
        # The resume has truncated the reports like any log, so they are read from their start.
        done = json.loads((run.out / f"rank_{rank}.jsonl").read_text().splitlines()[-1])
        assert done["weights"] == right_weights()
        assert done["changed"] == [False]
        assert (run.out / f"steps-{rank}.csv").read_text().split() == [str(step) for step in range(40)]
