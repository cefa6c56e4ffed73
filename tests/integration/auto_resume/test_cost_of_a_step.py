"""A step without a snapshot makes no collective and no digest, and its calls don't grow with the state."""

import pytest

from support.counted_steps import check_that_steps_only_count


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("loop", ["own", "track", "trainer", "lightning"])
def test_a_step_only_counts(tmp_path, loop):
    check_that_steps_only_count(tmp_path, loop, "cpu", ranks=2)
