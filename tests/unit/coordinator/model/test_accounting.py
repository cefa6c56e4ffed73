"""The time of a job's ranks: whatever happens, its classes add up to the time that passed, and none is negative."""

from __future__ import annotations

import math
from typing import get_args

from hypothesis import given, settings
from hypothesis import strategies as st

from seamarkd.coordinator.model.training.accounting import Doing, TimeSheet, midnight, next_midnight

DAY = 86_400.0
NOON = midnight(1_790_000_000.0) + DAY / 2
SECONDS = st.floats(0.0, 3 * DAY)
STEPS = st.one_of(
    st.tuples(st.just("pass"), SECONDS),
    st.tuples(st.just("change"), st.dictionaries(st.sampled_from(get_args(Doing)), st.integers(0, 9))),
    st.tuples(st.just("clear"), st.sampled_from(["productive", "starting", "recovering"])),
    st.tuples(st.just("move"), SECONDS),
    st.tuples(st.just("repeat"), SECONDS),
    st.tuples(st.just("set clock"), st.floats(-400 * DAY, 400 * DAY)),
    st.tuples(st.just("forget"), st.none()),
)


@settings(deadline=None)
@given(st.lists(STEPS, max_size=40))
def test_the_classes_add_up_to_the_time_of_all_ranks(steps: list[tuple[str, object]]) -> None:
    sheet = TimeSheet(100.0, NOON)
    now, unix, expected = 100.0, NOON, 0.0
    days = {}
    for what, value in steps:
        match what, value:
            case "pass", float(seconds):
                expected += seconds * sum(sheet.doing.values())
                now, unix = now + seconds, unix + seconds
                sheet.advance(now, unix)
            case "change", dict(doing):
                sheet.change(doing)
            case "clear", str(kind):
                sheet.clear_up(kind)  # type: ignore[arg-type]
            case "move", float(seconds):
                sheet.move(seconds, "recovering")
            case "repeat", float(seconds):
                sheet.to_repeat = seconds
            case "set clock", float(jump):
                unix = max(DAY, unix + jump)
            case _:
                sheet.forget_days()
        days |= {day.number: day for day in sheet.days}
    spent = [seconds for day in days.values() for seconds in day.seconds.values()]
    assert all(seconds >= 0 for seconds in spent)
    assert math.isclose(sum(spent), expected, rel_tol=1e-6, abs_tol=1e-3)


def test_the_time_of_a_night_belongs_to_both_days() -> None:
    sheet = TimeSheet(0.0, NOON, {"productive": 2})
    sheet.advance(DAY, NOON + DAY)
    assert [day.seconds for day in sheet.days] == [{"productive": DAY}, {"productive": DAY}]
    assert [day.began for day in sheet.days] == [midnight(NOON), next_midnight(midnight(NOON))]


def test_a_clock_that_is_set_changes_the_day_and_not_the_time() -> None:
    sheet = TimeSheet(0.0, NOON, {"productive": 1})
    for now, unix in ((10.0, NOON + 10), (20.0, NOON - 30 * DAY), (30.0, NOON + 30)):
        sheet.advance(now, unix)
    assert [day.seconds["productive"] for day in sheet.days] == [10.0, 10.0, 10.0]
    assert len({day.number for day in sheet.days}) == 3


def test_unclear_time_becomes_a_cost_only_once_it_is_classified() -> None:
    sheet = TimeSheet(0.0, NOON, {"unclear": 2, "waiting": 1})
    sheet.advance(5.0, NOON + 5)
    assert sheet.take_cost() == 0.0
    sheet.clear_up("recovering")
    assert sheet.days[0].seconds == {"waiting": 5.0, "recovering": 10.0}
    assert (sheet.take_cost(), sheet.take_cost()) == (10.0, 0.0)


def test_time_counts_as_repeating_until_the_lost_work_is_made_up() -> None:
    sheet = TimeSheet(0.0, NOON, {"productive": 2}, to_repeat=6.0)
    sheet.advance(10.0, NOON + 10)
    assert (sheet.days[0].seconds, sheet.take_cost()) == ({"repeating": 6.0, "productive": 14.0}, 6.0)
