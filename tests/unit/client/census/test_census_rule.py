"""The rung of a finding, which queues feed a loop, and how a snapshot meets unfinished work."""

import pytest

from seamark._base.ladder import Obstacle, Rung
from seamark._state.census import rule
from seamark._state.census.rule import LONGEST_DELAY, SETUP, CensusFinding, Intake, Unfinished


@pytest.mark.parametrize(
    ("since", "epoch_start", "rung"),
    [
        (SETUP, 0, Rung.REPLAY),
        (SETUP, -30, Rung.REPLAY),
        (0, 0, Rung.ANCHOR),
        (0, -30, Rung.ANCHOR),
        (100, 100, Rung.ANCHOR),
        (99, 100, Rung.REPLAY),
        (100, None, Rung.REPLAY),
    ],
)
def test_only_what_the_epoch_has_made_allows_the_anchor(since, epoch_start, rung) -> None:
    assert rule.obstacle_of(CensusFinding("it", since, is_certain=True), epoch_start) == Obstacle(
        "it", rung, is_certain=True
    )


IN_USE = Intake(first_step=10, last_step=14, is_old=False, has_items=False, sends=False)


@pytest.mark.parametrize(
    ("changes", "epoch_start", "feeds"),
    [
        ({}, 10, True),
        ({}, 15, False),
        ({}, None, False),
        ({"is_old": True}, None, True),
        ({"first_step": 14}, 10, False),
        ({"first_step": 14, "has_items": True}, 10, True),
        ({"is_old": True, "sends": True}, 10, False),
        ({"is_old": True, "sends": True, "has_items": True}, 10, True),
    ],
)
def test_a_queue_feeds_the_loop_if_later_steps_depend_on_its_position(changes, epoch_start, feeds) -> None:
    assert rule.feeds_loop(IN_USE._replace(**changes), epoch_start) == feeds


SAVE = Unfinished(age=1.0, is_of_each_step=False)
LOG = Unfinished(age=0.0, is_of_each_step=True)
STUCK = Unfinished(age=LONGEST_DELAY, is_of_each_step=False)


@pytest.mark.parametrize(
    ("work", "delay", "has_sigterm", "is_put_off", "seconds"),
    [
        ([SAVE], 0.0, False, True, rule.LONGEST_WAIT),
        ([SAVE, LOG], 0.0, False, True, rule.LONGEST_WAIT),
        ([LOG], 0.0, False, False, rule.LONGEST_WAIT),
        ([SAVE], LONGEST_DELAY, False, False, rule.LONGEST_WAIT),
        ([SAVE], 0.0, True, False, rule.LONGEST_WAIT_AT_SIGTERM),
        ([STUCK], 0.0, False, False, 0.0),
        ([], 0.0, False, False, 0.0),
    ],
)
def test_a_snapshot_is_put_off_or_waits_for_unfinished_work(work, delay, has_sigterm, is_put_off, seconds) -> None:
    assert rule.puts_off_snapshot(work, delay, has_sigterm=has_sigterm) == is_put_off
    assert rule.seconds_to_wait(work, has_sigterm=has_sigterm) == seconds
