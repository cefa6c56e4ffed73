"""pip installs this checkout under running jobs of the last release."""

import pytest

from support.upgraded_jobs import check_tracked_jobs


@pytest.mark.timeout(500)
def test_tracked_jobs_of_0_5_0_keep_their_release_and_their_step_until_they_move_to_another_node(
    wheel, tmp_path, stack
):
    check_tracked_jobs("0.5.0", wheel, tmp_path, stack)
