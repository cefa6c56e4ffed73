"""A training that an earlier release has saved goes on at its step, and ends as if it had never stopped."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.released import RELEASED
from support.stored_trainings import FIRST_RELEASE, STEPS, steps_made, training, weights
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = pytest.mark.integration


def stored_trainings() -> Iterator[object]:
    """CI opens the oldest state of each kind, which is the one that a change most likely breaks."""
    for path in sorted((ROOT / "tests" / "released").glob("*/stored/*.json")):
        version, kind = path.parents[1].name, path.stem
        marks = [needs_fsdp2_on_cpus] * ("fsdp" in kind) + [pytest.mark.slow] * (version != FIRST_RELEASE[kind])
        yield pytest.param(version, kind, marks=marks)


@pytest.mark.parametrize(("version", "kind"), list(stored_trainings()))
def test_a_stored_training_repeats_no_step_and_ends_with_the_same_weights(
    tmp_path: Path, version: str, kind: str
) -> None:
    stored = RELEASED / version / "stored"
    expected = json.loads((stored / f"{kind}.json").read_text())
    shutil.copytree(stored / kind, tmp_path / kind)
    with training(tmp_path, kind) as run:
        assert run.finish() == 0, run.text() + run.logs()
    assert 0 < steps_made(tmp_path) == STEPS - expected["steps_made"], run.text()
    # The last bits differ between processors and versions of torch.
    assert weights(tmp_path) == pytest.approx(expected["final_weights"], abs=1e-5)
