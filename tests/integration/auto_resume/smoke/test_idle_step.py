"""A step in which no duty is due makes only a few Python calls into Seamark, with two ranks and default settings."""

from statistics import median_high

import pytest

from support.counted_steps import counted_steps


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("loop", "limit"), [("own", 20), ("trainer", 30), ("lightning", 30)])
def test_the_usual_step_stays_within_its_calls(tmp_path, loop, limit):
    steps = counted_steps(tmp_path, loop, "cpu", ranks=2, parameters=5)
    assert any(step.get("digests") for step in steps), "the loop was not protected"
    calls = median_high(step["python"] for step in steps[-200:])
    print(f"{loop}: {calls} Python calls")
    assert 0 < calls <= limit
