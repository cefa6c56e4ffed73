"""Ordinary trainings with live state are equal after kills, or Seamark refuses them and says why."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import size
from support.torch_versions import with_skips
from support.verifying import check

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(400)]

FROM_MEMORY = "0 steps repeated\nrank 1 killed"
EQUAL = {
    "for_days": (FROM_MEMORY, "in the first 24 steps", "all ranks killed in step 19: resumed at step 19"),
    "mixed_precision": (FROM_MEMORY, "in all 20 steps", "tracked values"),
    "gan": (FROM_MEMORY,),
    "two_optimizers": (FROM_MEMORY, "in all 20 steps"),
    "averaged": (FROM_MEMORY, "8 parameters"),
    "loader_with_workers": (FROM_MEMORY,),
    "fsdp": (FROM_MEMORY,),
    "own_seed": (FROM_MEMORY,),
    "tensor_parallel": (FROM_MEMORY,),
    "pipeline": (FROM_MEMORY, "so each rank keeps a state of its own"),
    "sweep 0.1 0.03 0.01 0.003 0.001": (FROM_MEMORY, "in the first 24 steps", "Compared: 4 parameters"),
    "two_stages": (FROM_MEMORY, "in all 24 steps"),
    "best_in_a_dict": (FROM_MEMORY, "21 tracked values", "4 saved values"),
    "generator": (FROM_MEMORY, "tracked value"),
    "hidden_state": (FROM_MEMORY, "1 tracked value"),
    "unfreezing": (FROM_MEMORY,),
    "skipped_steps": (FROM_MEMORY, "in all 20 steps"),
    "fake_group": (FROM_MEMORY,),
    "nested_optimizer_state": (FROM_MEMORY,),
    "shuffled_stream": (FROM_MEMORY, "because its state does not restore its batches"),
}
REFUSED = {
    "step_outside_commit": (3, "model.0.weight was changed outside of live.commit()"),
    "zero": (1, "a ZeroRedundancyOptimizer, whose step communicates"),
    "load_after_live": (3, "model.0.weight was changed between call.live() and step 0"),
    "ema_not_in_build": (3, "changes a Sequential that build() does not return"),
    "directory_by_process": (3, "the ranks give call.live() different directories"),
}


@pytest.mark.proof
@pytest.mark.parametrize("name", with_skips(size(["for_days"], EQUAL)))
def test_equal(tmp_path: Path, name: str) -> None:
    check(tmp_path, "with_live.py", name, 0, "all ranks killed", "EQUAL bit by bit", *EQUAL[name])


@pytest.mark.long
@pytest.mark.parametrize("name", REFUSED)
def test_refused(tmp_path: Path, name: str) -> None:
    check(tmp_path, "with_live.py", name, *REFUSED[name], "FAILED without any kill")
