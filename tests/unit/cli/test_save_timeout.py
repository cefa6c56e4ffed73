"""The command, the ranks, the daemons and the keeper read the time to save in the same way."""

from __future__ import annotations

import click
import pytest

from seamark._base.environment import SAVE_TIMEOUT, save_timeout
from seamark._worker.state_settings import StateSettings
from seamarkd.agent.keeper.server import writer
from seamarkd.cli.run.workers import worker_environment


@pytest.mark.parametrize(("text", "seconds"), [("", 30), (" 0.5 ", 0.5), ("86400", 86_400)])
def test_a_valid_time_is_the_same_everywhere(text: str, seconds: float) -> None:
    env = worker_environment({SAVE_TIMEOUT: text}, [], role="", virtual_local_rank=False)
    assert StateSettings.read(env).save_timeout == save_timeout(env) == writer.save_timeout(env) == seconds


@pytest.mark.parametrize(
    "setting",
    [
        "SEAMARK_SAVE_EVERY=5m",
        "SEAMARK_KEPT_SAVES=0",
        "SEAMARK_MAX_OVERHEAD=2",
        "SEAMARK_HOST_TIMEOUT=0",
        "SEAMARK_WAIT_TIMEOUT=10m",
        "SEAMARK_STOPPED_TIMEOUT=0",
    ],
)
def test_other_settings_of_the_state_are_checked_before_a_rank_starts(setting: str) -> None:
    with pytest.raises(click.UsageError, match=f"{setting} is not .*: set it to"):
        worker_environment({"SEAMARK_MIRROR_INTERFACE": "far0"}, [setting], role="", virtual_local_rank=False)


@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "never", "2m", "86401"])
def test_any_other_is_refused_at_the_submission(text: str) -> None:
    with pytest.raises(click.UsageError, match=f"{SAVE_TIMEOUT}={text} is not a valid save timeout: set it to"):
        worker_environment({}, [f"{SAVE_TIMEOUT}={text}"], role="", virtual_local_rank=False)
    assert save_timeout({SAVE_TIMEOUT: text}) == writer.save_timeout({SAVE_TIMEOUT: text}) == 30
