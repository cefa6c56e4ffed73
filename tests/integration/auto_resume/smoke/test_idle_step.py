"""A step in which no duty is due makes only a few Python calls into Seamark, with two ranks and default settings."""

import statistics

import pytest

from support.counted_steps import counted_steps


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("loop", "limit"), [("own", 18), ("trainer", 28), ("lightning", 22)])
def test_an_idle_step_stays_within_its_calls(tmp_path, loop, limit):
    steps = counted_steps(tmp_path, loop, "cpu", ranks=2, parameters=5)
    assert any(step.get("digests") for step in steps), "the loop was not protected"
    # The share of idle steps depends on the machine's speed, because the ranks vote once a second.
    calls = statistics.mode(step["python"] for step in steps[-200:] if not step.get("digests"))
    print(f"{loop}: {calls} Python calls")
    assert 0 < calls <= limit
