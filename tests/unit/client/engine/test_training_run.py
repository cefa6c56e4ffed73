"""The order of the sources, the rules for saves and SIGTERM, and the way of a snapshot through the layers."""

from __future__ import annotations

import os
import signal
import sys
import threading
import tomllib

import pytest
import torch

import seamark
from seamark._engine.resumable_run import Found, Peers
from seamark._engine.save_schedule import AtMultiples, EverySeconds, EverySteps, SinceSave
from seamark._engine.training_run import TrainingRun
from seamark._state.tracked_state import TrackedState
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._worker.calls.running_calls import current_call
from support.checkout import ROOT
from support.one_rank import new_process


def attempt(directory, schedule=None, **options):
    new_process()
    run, state = TrainingRun(current_call(), schedule), TrackedState({"totals": {}}, dict)
    run.open(str(directory), "the test")
    run.restore(state, max_overhead=None, **options)
    return run, state


def train(run, state, steps):
    for _ in range(steps):
        run.vote_and_snapshot(state)
        run.begin_step()
        run.snapshots.last_vote()
        wait_for_writes()
        run.count_step(state)
        run.training.note_finished(run.step)


def test_peers_come_before_the_memory_and_that_before_the_disk(memory, tmp_path, monkeypatch):
    def source(**options):
        return attempt(tmp_path, **options)[0].step, current_call().state_source

    assert source() == (0, "new")
    train(*attempt(tmp_path, EverySteps(3)), steps=6)
    assert source(peers=Peers([()], 6, lambda: Found(6, {}, "ranks"))) == (6, "ranks")
    assert source(peers=Peers([()], 6, lambda: None)) == source(loaded_step=5) == (5, "memory")
    assert source(loaded_step=8) == (8, "disk")
    monkeypatch.delenv("SEAMARK_MEMORY_FD")
    assert source() == (3, "disk")


@pytest.mark.parametrize(
    ("schedule", "saved"), [(EverySteps(4), {4, 8}), (AtMultiples(3), {3, 6, 9}), (EverySeconds(3_600), set())]
)
def test_any_schedule_decides_which_snapshots_go_to_the_disk(schedule, saved, memory, tmp_path):
    train(*attempt(tmp_path, schedule), steps=11)
    assert Directory(str(tmp_path)).steps(()) == saved


@pytest.mark.parametrize(
    ("schedule", "not_yet", "due"),
    [
        (EverySeconds(30), (99, 0, 29.9), (1, 0, 30.0)),
        (EverySteps(10), (16, 7, 1e9), (17, 7, 0.0)),
        (AtMultiples(10), (9, 7, 1e9), (10, 7, 0.0)),
        (AtMultiples(10), (10, 10, 0.0), (20, 10, 0.0)),
    ],
)
def test_when_a_save_becomes_due(schedule, not_yet, due):
    assert (schedule.is_due(SinceSave(*not_yet)), schedule.is_due(SinceSave(*due))) == (False, True)


@pytest.mark.parametrize(("has_directory", "outcome"), [(True, "is saved"), (False, "is not saved, because")])
def test_at_sigterm_a_state_is_called_saved_only_if_it_is_on_a_disk(has_directory, outcome, memory, tmp_path, caplog):
    run, state = attempt(tmp_path if has_directory else "")
    with pytest.raises(SystemExit, match="143"), run.running(state):
        os.kill(os.getpid(), signal.SIGTERM)
        train(run, state, 5)
    assert f"step 2: the state {outcome}" in caplog.text


def test_a_snapshot_and_its_write_to_the_disk_only_go_down_through_the_layers(memory, tmp_path, monkeypatch):
    """The import linter does not see a function that a lower folder is given and calls."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = next(contract["layers"] for contract in contracts if contract.get("containers") == ["seamark"])
    depths = {folder: depth for depth, layer in enumerate(layers) for folder in layer.split(" | ")}
    calls, is_recording = set(), False

    def record(frame, event, _):
        if event == "call" and is_recording and frame.f_back:
            caller = frame.f_back.f_back if frame.f_back.f_code.co_name == "timed_hook" else frame.f_back
            modules = [str(side.f_globals.get("__name__")).split(".") for side in (caller, frame)]
            # A thread begins in background.py, with the function that it was started for.
            if all(module[0] == "seamark" for module in modules) and modules[0][-1] != "background":
                calls.add((modules[0][1], modules[1][1], frame.f_code.co_qualname))

    monkeypatch.setattr("seamark._storage.disk.disk_storage._writers", {})
    monkeypatch.setattr(threading, "_profile_hook", record)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.Adam(model.parameters())
    state = seamark.track(tmp_path, model=model, optimizer=optimizer, save_every=0)
    sys.setprofile(record)
    try:
        for batch in state.epoch([torch.ones(2)] * 6):
            model(batch).sum().backward()
            optimizer.step()
            state._run.snapshots.last_vote()
            wait_for_writes()
            is_recording = state.step == 2
    finally:
        sys.setprofile(None)

    way = {("_engine", "_storage"), ("_storage", "_state"), ("_storage", "_checkpoint_files")}
    assert way <= {call[:2] for call in calls}
    # The file's writer asks where each tensor is in the slot, and at the end whether the slot is still unchanged.
    upwards = {name for caller, called, name in calls if depths[called] < depths[caller]}
    # The hooks of the optimizer and of the backward pass call those who have subscribed to them.
    subscribers = {"Recorder.before_update", "Recorder.begin.<locals>.<lambda>"}
    # A collective calls the rule that it was given.
    rules = {"plain_parts", "for_writers"}
    assert upwards == {"state_of.<locals>.fill_next", "SnapshotView.check", *subscribers, *rules}
