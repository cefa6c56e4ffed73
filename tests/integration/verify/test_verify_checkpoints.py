"""Trainings that continue from checkpoints, of their own or of a framework, are equal after kills."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import FRAMEWORKS
from support.torch_versions import with_skips
from support.verifying import check

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(400)]

OWN = {
    "usual": ("rank 1 killed in step 13: resumed at step 10, 3 steps repeated", "saved values", "note: no rank used"),
    "usual wrapped": ("all ranks killed in step 16: resumed at step 15, 1 step repeated",),
    "with_seamarks_checkpoints wrapped": ("in the first 24 steps",),
    "by_epochs": ("rank 0 killed in step 11: resumed at step 8, 3 steps repeated",),
    "fsdp_with_distributed_checkpoints": ("in all 20 steps",),
    "gan": ("6 parameters",),
    "two_stages wrapped": ("in all 24 steps",),
}
WITH_FRAMEWORKS = ["trainer", "with_lightning", "lightning_plateau", "lightning_model_parallel", "accelerate", "metric"]


@pytest.mark.proof
@pytest.mark.parametrize("name", with_skips(size(["usual"], OWN)))
def test_own_checkpoints(tmp_path: Path, name: str) -> None:
    options = ("--checkpoint-dir", str(tmp_path / "ckpt"))
    check(tmp_path, "with_checkpoints.py", name, 0, "EQUAL bit by bit", *OWN[name], options=options)


@pytest.mark.long
def test_a_script_that_is_not_deterministic_gets_a_tolerance(tmp_path: Path) -> None:
    check(tmp_path, "with_checkpoints.py", "not_deterministic", 0, "EQUAL within the tolerance", "3 steps repeated")


@pytest.mark.long
@pytest.mark.parametrize("name", WITH_FRAMEWORKS)
def test_frameworks(tmp_path: Path, name: str) -> None:
    check(tmp_path, "with_frameworks.py", name, 0, "EQUAL bit by bit", options=FRAMEWORKS)
