"""A training that an earlier release has saved goes on at its step, and ends as if it had never stopped."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from support.installations import released_wheel
from support.stored_trainings import KINDS, STEPS, steps_made, training, weights
from support.torch_versions import with_skips

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("kind", with_skips(KINDS))
@pytest.mark.parametrize("version", ["0.3.0"])
def test_a_stored_training_repeats_no_step_and_ends_with_the_same_weights(
    tmp_path: Path, version: str, kind: str
) -> None:
    stored = released_wheel(version).with_name("stored")
    expected = json.loads((stored / f"{kind}.json").read_text())
    shutil.copytree(stored / kind, tmp_path / kind)
    with training(tmp_path, version, kind) as run:
        assert run.finish() == 0, run.text() + run.logs()
    assert 0 < steps_made(tmp_path) == STEPS - expected["steps_made"], run.text()
    # The last bits differ between processors and versions of torch.
    assert weights(tmp_path) == pytest.approx(expected["final_weights"], abs=1e-5)
