"""A training that an earlier release has saved goes on at its step, and ends as if it had never stopped."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.proofs import cases
from support.released import RELEASED
from support.stored_trainings import check_stored_training
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = [pytest.mark.integration, pytest.mark.proof]


def stored_trainings() -> Iterator[object]:
    """The short form has some kinds of each release."""
    for stored in sorted(RELEASED.glob("*/stored")):
        kinds = sorted(path.stem for path in stored.glob("*.json"))
        for kind in cases(kinds):
            marks = [needs_fsdp2_on_cpus] if "fsdp" in kind else []
            yield pytest.param(stored.parent.name, kind, marks=marks)


@pytest.mark.parametrize(("version", "kind"), list(stored_trainings()))
def test_a_stored_training_repeats_no_step_and_ends_with_the_same_weights(
    tmp_path: Path, version: str, kind: str
) -> None:
    check_stored_training(tmp_path, version, kind)


@pytest.mark.parametrize("kind", cases(["loop", "bucket", "transformers", "lightning"]))
@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
def test_a_training_of_an_earlier_release_can_be_a_parent(tmp_path: Path, version: str, kind: str) -> None:
    check_stored_training(tmp_path, version, f"auto-resume-{kind}", as_parent=True)


def test_a_divided_checkpoint_of_0_7_0_can_be_a_parent(tmp_path: Path) -> None:
    check_stored_training(tmp_path, "0.7.0", "auto-resume-divided", as_parent=True)
