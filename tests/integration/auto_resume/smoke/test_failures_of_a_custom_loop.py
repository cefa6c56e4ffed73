"""The part of the suite of failures that CI has time for."""

import pytest

from support.failure_suite import ADAPTERS, check_failures


@pytest.mark.timeout(600)
def test_a_custom_loop_survives_each_kind_of_failure(tmp_path):
    check_failures(tmp_path, ADAPTERS["custom"])
