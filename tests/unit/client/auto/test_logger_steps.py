"""The steps of points that a logger numbers itself."""

import pytest

from seamark._auto.files.logger_steps import LoggerSteps


@pytest.mark.parametrize(
    ("points", "expected"),
    [
        ([(None, True), (None, True)], [5, 6]),
        ([(None, False), (None, True), (None, True)], [5, 5, 6]),
        ([(9, False), (None, True), (None, True)], [9, 9, 10]),
        ([(9, True), (None, True)], [9, 10]),
        ([(2, True), (None, True)], [2, 5]),
    ],
)
def test_points_are_numbered_as_the_logger_does(points, expected):
    steps = LoggerSteps()
    steps.following["run"] = 5
    assert [steps.count("run", step, commits=commits) for step, commits in points] == expected


def test_a_snapshot_keeps_the_counts_of_runs_that_it_does_not_know():
    steps = LoggerSteps()
    steps.following = {"earlier": 1, "later": 2}
    steps.restore({"earlier": 40}, {})
    assert (steps.following, steps.are_restored) == ({"earlier": 40, "later": 2}, True)
