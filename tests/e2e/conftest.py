"""One end-to-end test for each main feature, as a rule with two ranks, one fault and the default settings."""

from pathlib import Path

import pytest

from support.reference_runs import computed_once
from support.unchanged_scripts import CUSTOM_LOOP, train_plainly


@pytest.fixture(scope="session")
def plain(tmp_path_factory):
    """The output directory of ``CUSTOM_LOOP`` under torchrun."""
    return Path(computed_once(tmp_path_factory, "reference", lambda out: train_plainly(out, CUSTOM_LOOP)))
