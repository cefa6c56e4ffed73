"""A script that only reads batches hears early that it is not protected."""

import threading

import pytest

from seamark._auto.adapters import found_trainings


@pytest.mark.parametrize(("optimizers_by_then", "notes"), [([], 1), (["an optimizer"], 0)])
def test_a_script_without_an_optimizer_is_warned_while_it_runs(monkeypatch, optimizers_by_then, notes):
    told, timers, optimizers = [], [], []
    monkeypatch.setattr(found_trainings, "_has_found_nothing", lambda: True)
    monkeypatch.setattr(found_trainings, "tell_user", told.append)
    monkeypatch.setattr(threading.Timer, "start", lambda timer: timers.append(timer))
    found_trainings.expect_training(optimizers)
    optimizers += optimizers_by_then
    (timer,) = timers
    assert timer.daemon
    timer.function()
    assert len(told) == notes
