"""When a lifecycle runs its duties, on one rank with the real engine."""

import io
import os
import signal

import pytest
import torch

import seamark
from seamark._engine import pacing
from seamark._engine.duties import Duties
from seamark._state.gradients import OBSERVED_STEPS
from support.one_rank import new_process

STEPS = 400


@pytest.fixture
def awake(memory, monkeypatch):
    """The steps before which the duties have run. The votes are as rare as in a long run, on any machine."""
    steps, run = [], Duties.run
    monkeypatch.setattr(Duties, "run", lambda self, step, seconds: steps.append(step) or run(self, step, seconds))
    monkeypatch.setattr(pacing, "CREDIT", 0.0)
    monkeypatch.setattr(pacing, "VOTE_EVERY", 1e6)
    new_process()
    return steps


def follows_idle_steps(awake, step):
    return step > 2 * OBSERVED_STEPS and awake[-1] < step - 2


def test_most_steps_run_no_duty_and_all_are_counted(awake):
    state = seamark.track(None, totals={}, max_overhead=1e-6)
    assert list(state.steps(STEPS)) == list(range(STEPS))
    assert (state.step, len(awake) < STEPS / 4) == (STEPS, True)


def test_a_checkpoint_of_the_script_wakes_the_duties_but_a_pickle_does_not(awake, tmp_path):
    state, saved_at = seamark.track(None, totals={}, max_overhead=1e-6), []
    for step in state.steps(STEPS):
        torch.save(step, io.BytesIO())
        if not saved_at and follows_idle_steps(awake, step):
            torch.save(step, tmp_path / "own.pt")
            saved_at.append(step)
    assert saved_at[0] + 1 in awake


def test_sigterm_in_an_idle_step_saves_within_two_steps(awake, tmp_path):
    def train():
        for step in state.steps(STEPS):
            if not sent_at and follows_idle_steps(awake, step):
                sent_at.append(step)
                os.kill(os.getpid(), signal.SIGTERM)

    state, sent_at = seamark.track(tmp_path, totals={}, max_overhead=1e-6), []
    with pytest.raises(SystemExit, match="143"):
        train()
    assert state.step == sent_at[0] + 2


def test_gradients_that_accumulate_over_idle_steps_are_in_the_last_state(awake, tmp_path):
    def train(until):
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for step in seamark.track(directory, model=model, optimizer=optimizer, max_overhead=1e-6).steps(until):
            model(torch.randn(2)).square().sum().backward()
            if step % 7 == 6:
                optimizer.step()
                optimizer.zero_grad()
        return model.weight.tolist()

    directory = tmp_path
    train(200)
    new_process()
    resumed, directory = train(210), None
    assert resumed == train(210)
