"""A run keeps a state from the start of an epoch on the disk. One rank, without daemons."""

from pathlib import Path

import pytest

from seamark._state.schema import metadata
from seamark._storage.disk.directory import Directory
from support.trials import KILLED, read

SCRIPT = """\
import torch
from parts import build, finish, update
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._storage.disk.disk_storage import wait_for_writes

model, optimizer = build()
for epoch in range({epochs}):
    for step in {steps}:
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        wait_for_writes()
        {step}
finish(model)
"""
OBSTACLE = "note_obstacle(Obstacle('a thread', Rung.ANCHOR, is_certain=False))"


def anchors_in(out: Path) -> dict[int, bool]:
    """Returns the steps of the anchors, and whether each says that it begins an epoch."""
    directories = [Directory(str(path)) for path in out.glob("_seamark-*/loop-1/anchor")]
    states = {step: directory.read((), step) for directory in directories for step in directory.steps(())}
    return {step: metadata(state).get("begins_epoch", False) for step, state in states.items()}


@pytest.mark.parametrize(
    ("steps", "step", "first_of_fourth_epoch"),
    [
        pytest.param("range(20)", OBSTACLE, 60, id="equal epochs"),
        pytest.param("range(18 + epoch)", OBSTACLE, 57, id="growing epochs"),
        pytest.param("range(99)", f"{OBSTACLE}\n        if step == 19: break", 60, id="epochs that end with break"),
    ],
)
def test_each_epoch_replaces_the_anchor_once_an_obstacle_needs_it(
    trial, tmp_path, script, steps, step, first_of_fourth_epoch
):
    script.write_text(SCRIPT.format(epochs=5, steps=steps, step=step))
    assert trial(out := tmp_path / "out", script, kill_at=2 * 75, rare=True) == KILLED, read(out)
    assert anchors_in(out) == {first_of_fourth_epoch: True}


def test_a_batch_that_gets_several_updates_is_no_epoch(trial, tmp_path, script):
    critic = f"for _ in range(3):\n            update(optimizer, model(step).mean())\n        {OBSTACLE}"
    script.write_text(SCRIPT.format(epochs=5, steps="torch.randn(5, 4, 4)", step=critic))
    out = tmp_path / "out"
    assert trial(out, script, kill_at=2 * 75, rare=True) == KILLED, read(out)
    (step,) = anchors_in(out)
    assert step == 3 * 15


@pytest.mark.parametrize(
    ("epochs", "steps", "step"),
    [
        pytest.param(5, "range(4)", "", id="no checkpoint is due"),
        pytest.param(1, "range(20)", OBSTACLE, id="one epoch"),
    ],
)
def test_a_run_that_needs_no_anchor_writes_none(trial, tmp_path, script, epochs, steps, step):
    script.write_text(SCRIPT.format(epochs=epochs, steps=steps, step=step))
    assert trial(out := tmp_path / "out", script, kill_at=36) == KILLED, read(out)
    assert not list(out.rglob("anchor"))


def test_the_anchor_outlasts_the_rotation_of_checkpoints_but_not_the_run(trial, tmp_path, script):
    script.write_text(SCRIPT.format(epochs=2, steps="range(30)", step="__import__('time').sleep(0.02)"))
    variables = {"SEAMARK_SAVE_EVERY": "0.05", "SEAMARK_KEPT_SAVES": "1"}
    out = tmp_path / "out"
    assert trial(out, script, kill_at=2 * 58, variables=variables) == KILLED, read(out)
    (checkpoints,) = out.glob("_seamark-*/loop-1")
    assert min(Directory(str(checkpoints)).steps(())) > 30
    assert anchors_in(out) == {30: True}
    assert trial(out, script, variables=variables) == 0, read(out)
    assert not list(out.rglob("anchor"))
