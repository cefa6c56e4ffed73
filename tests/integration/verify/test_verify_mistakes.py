"""``seamark verify`` finds each planted mistake, and names what differs."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import size
from support.verifying import check

pytestmark = [pytest.mark.inprocess, pytest.mark.timeout(400)]

WITH_CHECKPOINTS = {
    "no_resume": "11 steps repeated\nNO RESUME",
    "saves_seldom wrapped": "has saved none in its first 13 steps. If it saves less often, raise --steps",
    "forgotten_schedule": "First to differ: learning rate of AdamW is 0.0049",
    "forgotten_slow_schedule": "First to differ: StepLR.last_epoch is 0 with kills, and 10 without",
    "forgotten_optimizer": "First to differ: AdamW's exp_avg of Sequential.0.weight is missing",
    "forgotten_buffers": "First to differ: buffer Sequential.2.running_mean",
    "forgotten_ema wrapped": "First to differ: parameter 0.weight of the Sequential from with_checkpoints.py:",
    "forgotten_random_numbers": "First to differ: parameter Sequential.0.weight differs",
    "forgotten_step": "DIFFERENT: rank 0 ends after 24 steps with kills, and 20 without",
    "not_deterministic_and_forgotten_optimizer": "First to differ: AdamW's exp_avg of Sequential.0.weight is missing",
    "no_seed": "NOT SHOWN: two runs without kills differ so much",
    "cannot_load": "FAILED after the kill:\njob killed failed: rank",
}
FROM_MEMORY = {
    "with_live.py best_in_a_variable": "First to differ: file best.pt (step) is ",
    "with_live.py batch_fetched_ahead": "First to differ: parameter model.0.weight differs",
    "with_live.py no_zero_grad": "First to differ: parameter model.0.weight differs",
    "with_live.py ema_after_commit": "First to differ: parameter ema.0.weight differs",
    "with_live.py hook_not_in_build": "First to differ: parameter model.0.weight differs",
    "with_live.py state_not_loaded": "First to differ: tracked object tokens.seen is 0 with kills, and 44 without",
}


@pytest.mark.proof
@pytest.mark.parametrize("name", size(["forgotten_optimizer"], WITH_CHECKPOINTS))
def test_with_checkpoints(tmp_path: Path, name: str) -> None:
    check(tmp_path, "with_checkpoints.py", name, 1, WITH_CHECKPOINTS[name])


@pytest.mark.long
@pytest.mark.parametrize("name", FROM_MEMORY)
def test_with_a_state_in_memory(tmp_path: Path, name: str) -> None:
    script, _, arguments = name.partition(" ")
    check(tmp_path, script, arguments, 1, FROM_MEMORY[name])
