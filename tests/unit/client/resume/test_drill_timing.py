"""When the rank of a drill dies."""

import pytest

from seamark._engine.drill import is_time_to_kill


@pytest.mark.parametrize(
    ("steps", "seconds", "is_due"),
    [(7, 0.1, False), (8, 0.1, True), (2, 900.0, False), (3, 61.0, True), (5, 50.0, False)],
)
def test_slow_steps_shorten_the_drill(steps: int, seconds: float, is_due: bool) -> None:
    assert is_time_to_kill(steps, seconds) is is_due
