"""``seamark verify`` finds each planted mistake, and names what differs."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import cases
from support.verifying import check

pytestmark = pytest.mark.inprocess

WITH_CHECKPOINTS = {
    "no_resume": "11 steps repeated\nNO RESUME",
    "saves_seldom wrapped": "has saved none in its first 13 steps. If it saves less often, raise --steps",
    "forgotten_schedule": "DIFFERENT: learning rate of AdamW is 0.0049",
    "forgotten_slow_schedule": "DIFFERENT: StepLR.last_epoch is 0 with kills, and 10 without",
    "forgotten_optimizer": "DIFFERENT: AdamW's exp_avg of Sequential.0.weight is missing",
    "forgotten_buffers": "DIFFERENT: buffer Sequential.2.running_mean",
    "forgotten_ema wrapped": "DIFFERENT: parameter 0.weight of the Sequential from with_checkpoints.py:",
    "forgotten_random_numbers": "DIFFERENT: parameter Sequential.0.weight differs",
    "forgotten_step": "DIFFERENT: rank 0 ends after 24 steps with kills, and 20 without",
    "not_deterministic_and_forgotten_optimizer": "DIFFERENT: AdamW's exp_avg of Sequential.0.weight is missing",
    "no_seed": "NOT SHOWN: two runs without kills differ so much",
    "cannot_load": "FAILED after the kill:\njob killed failed: rank",
}
FROM_MEMORY = {
    "with_live.py best_in_a_variable": "DIFFERENT: file best.pt (step) is ",
    "with_live.py batch_fetched_ahead": "DIFFERENT: parameter model.0.weight differs",
    "with_live.py no_zero_grad": "DIFFERENT: parameter model.0.weight differs",
    "with_live.py ema_after_commit": "DIFFERENT: parameter ema.0.weight differs",
    "with_track.py untracked_schedule wrapped": "DIFFERENT: learning rate of optimizer is 0.00066",
    "with_track.py sum_in_a_variable": "DIFFERENT: tracked object totals.samples is 4 with kills, and 48 without",
    "with_live.py hook_not_in_build": "DIFFERENT: parameter model.0.weight differs",
    "with_live.py state_not_loaded": "DIFFERENT: tracked object tokens.seen is 0 with kills, and 44 without",
}


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("name", cases(WITH_CHECKPOINTS))
def test_with_checkpoints(tmp_path: Path, name: str) -> None:
    check(tmp_path, "with_checkpoints.py", name, 1, WITH_CHECKPOINTS[name])


@pytest.mark.proof
@pytest.mark.parametrize("name", cases(FROM_MEMORY))
def test_with_a_state_in_memory(tmp_path: Path, name: str) -> None:
    script, _, arguments = name.partition(" ")
    check(tmp_path, script, arguments, 1, FROM_MEMORY[name])
