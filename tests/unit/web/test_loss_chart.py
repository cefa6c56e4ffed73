"""The charts of a job's losses."""

import pytest

from seamark._protocol.messages import DIFFERS, NOT_CHECKED, ResumeVerdict, StepLoss
from seamarkd.web.loss_chart import job_chart, resume_chart


def losses(*steps, loss=1.0):
    return tuple(StepLoss(step, loss) for step in steps)


def drawn(chart):
    return [(line.style, [int(point.split(",")[0]) for point in line.points.split()]) for line in chart.lines]


def test_repeated_steps_get_a_curve_of_their_own_and_a_difference_a_mark():
    verdict = ResumeVerdict(40, DIFFERS, "it differs", differs_at=50)
    chart = job_chart(losses(0, 40, 50, 60, 41, 60, 100), [verdict])
    assert drawn(chart) == [("first", [0, 400, 500, 600]), ("first", [600, 1_000]), ("again", [410, 600])]
    assert [(mark.left, mark.name) for mark in chart.marks] == [(400, "resume"), (500, "first difference")]


def test_a_single_compared_step_is_two_dots_with_labels_that_differ():
    verdict = ResumeVerdict(7, DIFFERS, "", before=losses(8, loss=2.00001), again=losses(8, loss=2.00002))
    chart = resume_chart(verdict)
    assert (drawn(chart), len(set(chart.labels))) == ([("first", [500, 500]), ("again", [500, 500])], 3)


@pytest.mark.parametrize(("low", "high"), [(0.0, 0.0), (-3.0, -3.0), (-1e308, 1e308)])
def test_any_finite_losses_are_inside_of_the_chart(low, high):
    (line,) = job_chart([StepLoss(1, low), StepLoss(2, high)], []).lines
    assert all(0 <= float(point.split(",")[1]) <= 100 for point in line.points.split())


def test_there_is_no_chart_without_losses():
    assert (job_chart(losses(1), []), resume_chart(ResumeVerdict(1, NOT_CHECKED, ""))) == (None, None)
