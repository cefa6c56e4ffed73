"""The pacing of the copies of an epoch's first weights, on a clock that the tests set."""

from types import SimpleNamespace

import pytest
import torch

from seamark._state import first_weights
from seamark._state.first_weights import PATIENCE, SHARE, TOP
from seamark._state.known_losses import forget_obstacles, known_obstacles
from seamark._state.tracked_state import TrackedState
from seamark._worker.activity.steps import STEPS


@pytest.fixture
def run(monkeypatch):
    """A training in which each copy takes 2 s."""
    run = SimpleNamespace(now=0.0, copies=0, has_sigterm=False, model=torch.nn.Linear(2, 2))
    copied = first_weights.copied

    def slowly(weights):
        run.now += 2
        run.copies += 1
        return copied(weights)

    monkeypatch.setattr(first_weights, "copied", slowly)
    monkeypatch.setattr(first_weights, "monotonic", lambda: run.now)
    monkeypatch.setattr(first_weights, "has_sigterm", lambda: run.has_sigterm)
    monkeypatch.setattr(STEPS, "is_observed", False)
    run.state = TrackedState({"model": run.model}, dict)
    forget_obstacles()
    yield run
    run.state.first_weights.stop()
    forget_obstacles()


def train(run, epochs: int, seconds: float) -> None:
    """Runs to the end of the last epoch's top."""
    for _ in range(epochs):
        run.now += seconds
        run.state.first_weights.watch(TOP)
        run.model(torch.ones(2))


@pytest.mark.parametrize("seconds", [1, 6, 60, 1000])
def test_copies_keep_to_their_share_in_epochs_of_any_length(run, seconds) -> None:
    train(run, 500, seconds)
    assert run.copies == pytest.approx(min(500, SHARE * run.now / 2), abs=2, rel=0.15)
    assert 2 * (run.copies - 2) <= SHARE * run.now


@pytest.mark.parametrize(("has_sigterm", "waits"), [(False, 120), (True, PATIENCE)])
def test_a_snapshot_that_can_wait_no_longer_for_a_copy_has_an_obstacle(run, has_sigterm, waits) -> None:
    train(run, 3, 60)
    run.has_sigterm = has_sigterm
    assert run.state.first_weights.puts_off_snapshot()
    run.now += waits - 1
    assert run.state.first_weights.puts_off_snapshot()
    assert not known_obstacles()
    run.now += 2
    assert not run.state.first_weights.puts_off_snapshot()
    assert run.state.first_weights.packed() == {}
    assert len(known_obstacles()) == 1


@pytest.mark.parametrize(("training", "has_obstacle"), [("first", False), ("second", True)])
def test_weights_that_cannot_be_copied_are_an_obstacle_only_if_a_later_loop_trains(run, training, has_obstacle) -> None:
    watched = TrackedState({"model": run.model}, dict, {id(run.model.weight)}).first_weights
    watched.watch(TOP)
    watched.loop_begins("first")
    run.model(torch.ones(2))
    watched.loop_begins("second")
    watched.first_update(["epochs", training])
    assert bool(known_obstacles()) == has_obstacle
