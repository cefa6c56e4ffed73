"""Bad steps on one rank. After `BadStep`, the script begins again as a new process would."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

import seamark
from seamark._engine.bad_steps import guard
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._state.finite import Scan
from seamark.inprocess.exceptions import RestartAbort
from support.one_rank import Diary, new_process


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))
    new_process()
    yield
    new_process()


def train(once=(), always=(), *, without=(), directory=None, every=1, drops=False, **options):
    """The weights, and the steps that were begun. A step among ``once`` or ``always`` has a NaN in its loss."""
    once, begun = set(once), Diary()
    for _ in range(40):
        torch.manual_seed(0)
        model = nn.Linear(3, 2)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        try:
            for step in seamark.track(directory, model=model, optimizer=optimizer, **options).steps(16):
                begun.append(step)
                factor = math.nan if step in once or step in always else 1.0
                once.discard(step)
                (model(torch.randn(4, 3)).square().mean() * factor).backward()
                if step % every == every - 1:
                    if step not in without and not (drops and model.bias.grad.isnan().any()):
                        optimizer.step()
                    optimizer.zero_grad()
            return model.weight.tolist(), begun.read()
        except BadStep:
            new_process()
    raise AssertionError("the training gets no further")


@pytest.fixture
def right():
    """The weights of trainings that need no memory."""
    found = {"plain": train()[0], "added up": train(every=4)[0], "without": train(without=(5, 6))[0]}
    new_process()
    return found


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_scan_finds_one_value_and_takes_large_ones_for_finite(dtype, value):
    large = torch.full((5_000,), torch.finfo(dtype).max, dtype=dtype)
    bad = torch.ones(5_000, dtype=dtype).index_fill(0, torch.tensor(4_321), value)
    others = {"empty": large[:0], "numbers": torch.arange(3), "complex": torch.tensor([complex(1, value)]).conj()}
    assert Scan({"large": large, "bad": bad, **others}).result() == ["bad", "complex"]


def test_the_only_rank_blames_its_host_once(right, memory, monkeypatch):
    monkeypatch.setenv("SEAMARK_NODE", "gpu7")
    monkeypatch.setattr(guard, "blame_host", (blames := []).append)
    assert train(once=[5]) == (right["plain"], [*range(6), *range(5, 16)])
    assert len(blames) == 1
    assert blames[0].endswith("the hardware of gpu7")


def test_gradients_that_wait_for_their_update_are_not_kept_with_a_nan(right, memory):
    assert train(once=[5], every=4) == (right["added up"], [*range(8), *range(5, 16)])


def test_bad_gradients_that_wait_are_left_to_a_scaler(memory):
    """This script does not use its scaler, so the NaN is first seen in the update."""
    with pytest.raises(RestartAbort, match="step 7 has put NaN"):
        train(once=[5], every=4, scaler=torch.amp.GradScaler("cpu"))


def test_a_script_may_drop_bad_gradients_itself(memory):
    assert train(always=[5], every=4, drops=True)[1] == list(range(16))


def test_steps_without_snapshots_are_repeated_one_by_one(memory, monkeypatch):
    monkeypatch.setattr("seamark._engine.pacing.CREDIT", 0.0)
    with pytest.raises(RestartAbort, match=r"step 9 has put NaN or inf into model\.weight on rank 0, also when"):
        train(always=[9], max_overhead=1e-9)


def test_two_steps_in_a_row_are_skipped(right, memory):
    assert train(always=[5, 6], bad_steps="skip")[0] == right["without"]


def test_a_training_that_has_diverged_is_not_skipped_to_its_end(memory):
    with pytest.raises(RestartAbort, match="as have the 10 steps before it"):
        train(always=range(2, 16), bad_steps="skip")


def test_the_check_can_be_turned_off(memory, monkeypatch):
    monkeypatch.setenv("SEAMARK_BAD_STEPS", "off")
    weights, begun = train(always=[5])
    assert math.isnan(weights[0][0])
    assert begun == list(range(16))


def test_without_seamark_run_the_bad_state_is_not_saved(tmp_path):
    with pytest.raises(RestartAbort, match=r"one of the steps 0 to 15 .* That state is not saved"):
        train(always=[5], directory=tmp_path)
    assert not list(tmp_path.glob("step_*"))
