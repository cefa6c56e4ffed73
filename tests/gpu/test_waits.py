"""A step without a snapshot does not wait for the GPU, also if its batch is there already."""

import pytest

from support.counted_steps import check_that_steps_only_count


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_step_only_counts(home):
    check_that_steps_only_count(home, "own", "cuda", ranks=1)
