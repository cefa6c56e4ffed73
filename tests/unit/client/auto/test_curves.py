"""The rows and the summary that a snapshot keeps of a W&B run."""

import json

import pytest

from seamark._auto.files import curves
from seamark._auto.files.curves import Curve, MetricRule
from seamark._auto.files.logger_steps import LoggerSteps


def rows_of(curve, step=0):
    return [(row.step, row.values) for row in curve.take_rows(step, 0.0)]


def test_a_row_is_complete_at_its_commit_or_at_a_later_step():
    curve = Curve()
    curve.add(0, {"a": '{"x": 1}'}, commits=False)
    curve.add(0, {"a": '{"y": 2}'}, commits=False)
    assert rows_of(curve) == []
    curve.add(3, {"b": "1"}, commits=True)
    assert rows_of(curve) == [(0, {"a": '{"x": 1, "y": 2}'}), (3, {"b": "1"})]
    assert rows_of(curve, 1) == [(3, {"b": "1"})]


@pytest.mark.parametrize(("seconds", "kept_from"), [(1, 2), (100, 7)])
def test_recent_rows_may_take_more_room_than_old_ones(monkeypatch, seconds, kept_from):
    monkeypatch.setattr(curves, "LEAST_BYTES", 6)
    monkeypatch.setattr(curves, "MOST_BYTES", 16)
    curve = Curve()
    for step in range(10):
        curve.add(step, {"a": "1"}, commits=True)
    assert len(rows_of(curve)) == 10
    curve.drop_rows(10, seconds)
    assert (curve.kept_from, curve.rows[0].step) == (kept_from, kept_from)


@pytest.mark.parametrize(
    ("numbers", "summary"),
    [(["3", "1", "5"], '{"best": 1.0, "mean": 3.0}'), (["3", "NaN", "1"], '{"best": NaN, "mean": NaN}')],
)
def test_a_restored_curve_has_the_summary_of_all_rows(numbers, summary):
    steps = LoggerSteps()
    curve = steps.curves["run"] = Curve(rules={"valid*": MetricRule({"best": "min", "mean": "mean"})})
    for step, number in enumerate(numbers):
        curve.add(step, {"valid": number, "other": number, "_timestamp": "1"}, commits=True)
    curve.set_summary(["by hand", "step"], "7")
    curve.take_summary()
    later = LoggerSteps()
    later.restore({}, steps.packed_curves())
    assert later.curves["run"].take_summary() == {"valid": summary, "other": numbers[-1], "by hand": '{"step": 7}'}
    assert later.curves["run"].take_summary() == {}


def test_an_assignment_ends_the_aggregates_of_a_metric():
    curve = Curve(rules={"valid": MetricRule({"min": "min"})})
    curve.add(0, {"valid": "1"}, commits=True)
    curve.set_summary(["valid"], "4")
    curve.add(1, {"valid": "2"}, commits=True)
    assert json.loads(curve.take_summary()["valid"]) == 2


def test_a_row_gets_the_latest_value_of_its_axis():
    curve = Curve(rules={"valid/*": MetricRule(axis="epoch", adds_axis=True)})
    for step, key in enumerate(["epoch", "loss", "valid/loss"]):
        curve.add(step, {key: "4"}, commits=True)
    assert rows_of(curve, 1) == [(1, {"loss": "4"}), (2, {"valid/loss": "4", "epoch": "4"})]
