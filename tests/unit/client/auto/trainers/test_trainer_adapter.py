"""The example from which the adapter of a new framework begins, and what the end of a training writes."""

from __future__ import annotations

import dataclasses
import os
import shutil
import signal
import textwrap
import types

import pytest
import torch

from seamark._auto.adapters.attributes import Holder
from seamark._auto.trainers import adapter as trainer_adapter
from seamark._storage.disk.directory import Directory
from support.one_rank import end_job, new_process


def test_the_loop_in_the_docstring_takes_each_batch_once_whenever_a_fault_comes(memory, tmp_path, monkeypatch):
    monkeypatch.setattr(trainer_adapter, "_has_ended", {})
    example = textwrap.dedent(trainer_adapter.__doc__.split("\n\n")[2]).replace("...\n", "train_on(batch)\n")

    def attempt(fault_at):
        def train_on(batch):
            if len(seen) == fault_at:
                raise KeyboardInterrupt
            seen.append(int(batch))

        new_process()
        seen, loader = [], torch.utils.data.DataLoader(range(3))
        given = {"directory": tmp_path, "name": "", "step": 0, "objects": {"seen": seen}, "holders": {}, "epochs": 2}
        exec(
            example, given | {"TrainerAdapter": trainer_adapter.TrainerAdapter, "loader": loader, "train_on": train_on}
        )
        return seen

    for step in (1, 3, 5):
        with pytest.raises(KeyboardInterrupt):
            attempt(fault_at=step)
    assert attempt(fault_at=0) == attempt(fault_at=0) == [0, 1, 2, 0, 1, 2]


@pytest.fixture
def train(memory, tmp_path, monkeypatch):
    """Trains up to step 3, and returns how many steps that took."""

    def train(output="out", before_end=lambda: None):
        weights = torch.zeros(1 << 20)
        with trainer_adapter.TrainerAdapter(output) as training:
            training.begin("", 0, {"weights": weights}, {})
            training.load()
            for _ in (steps := range(training.run.step, 3)):
                training.lifecycle.step_begins()
                weights += 1
                training.lifecycle.step_ended()
            before_end()
            training.end()
        assert weights.eq(3).all()
        return len(steps)

    monkeypatch.setattr(trainer_adapter, "_has_ended", {})
    monkeypatch.chdir(tmp_path)
    new_process()
    return train


def saved(output="out"):
    return Directory(f"{output}/_seamark").steps(())


def test_the_final_state_is_written_only_when_the_job_fails(train):
    assert (train(), saved()) == (3, set())
    new_process()
    assert (train(), saved()) == (0, set())
    assert end_job()
    assert train() == 0


def test_it_is_written_before_the_next_training_takes_its_memory(train):
    assert (train(), train("second"), saved(), saved("second")) == (3, 3, {3}, set())
    new_process()
    assert (train(), train("second")) == (0, 0)


def test_an_output_that_the_script_has_removed_does_not_come_back(train):
    train()
    shutil.rmtree("out")
    train("second")
    assert not os.path.exists("out")


@pytest.mark.parametrize("has_memory", [False, True])
def test_it_is_written_at_once_without_room_in_the_memory(train, monkeypatch, has_memory):
    if has_memory:
        monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", "1")
    else:
        monkeypatch.delenv("SEAMARK_MEMORY_FD")
    assert (train(), saved()) == (3, {3})


def test_it_is_written_at_sigterm(train):
    with pytest.raises(SystemExit, match="143"):
        train(before_end=lambda: os.kill(os.getpid(), signal.SIGTERM))
    assert saved() == {3}


def test_a_later_run_with_another_directory_goes_on_as_the_note_says(train, monkeypatch, caplog, tmp_path):
    train("out/2031-01-02_10-00")
    assert f"--env SEAMARK_TRAINER_DIR={tmp_path}/out/2031-01-02_10-00" in caplog.text
    assert end_job()
    trainer_adapter._has_ended.clear()
    monkeypatch.setenv("SEAMARK_TRAINER_DIR", f"{tmp_path}/out/2031-01-02_10-00")
    assert (train("out/2031-01-02_11-00"), train("second")) == (0, 3)


@pytest.mark.parametrize(
    ("output", "command", "is_told"),
    [
        ("runs/2031-01-02/10-00-00", [], True),
        ("runs/bert_20310102_100000", [], True),
        ("runs/1925000000", [], True),
        ("runs/2031-01-02", ["--output_dir", "runs/2031-01-02"], False),
        ("runs/llama-2048-lr0.0001", [], False),
    ],
)
def test_only_a_date_that_the_user_has_not_typed_gives_that_note(output, command, is_told):
    assert bool(trainer_adapter.about_later_runs(f"{output}/_seamark", command)) == is_told


def test_that_note_asks_for_the_same_arguments_if_the_directory_depends_on_them():
    assert "arguments" in trainer_adapter.about_later_runs("runs/2031-01-02/_seamark-423f18e6", [])
    assert "arguments" not in trainer_adapter.about_later_runs("runs/2031-01-02/_seamark", [])


class Rows:
    def __init__(self):
        self.rows, self.total = [], torch.zeros(1)


OF_LIBRARY = {"__module__": "torchdata"}
HELPERS = {
    "dataclass": lambda: dataclasses.make_dataclass("Card", ["rows", "total"], namespace=OF_LIBRARY)(
        [], torch.zeros(1)
    ),
    "library": type("Average", (), {**OF_LIBRARY, "__init__": lambda self: Rows.__init__(self)}),
    "script": Rows,
}


@pytest.mark.parametrize("is_in_dict", [False, True])
@pytest.mark.parametrize("owner", ["model", "callback"])
@pytest.mark.parametrize("kind", HELPERS)
def test_any_object_of_a_model_or_a_callback_is_restored(
    memory, tmp_path, monkeypatch, caplog, kind, owner, is_in_dict
):
    monkeypatch.setattr(trainer_adapter, "_has_ended", {})

    def attempt(steps):
        new_process()
        owners, helper = {"model": torch.nn.Linear(1, 1), "callback": types.SimpleNamespace()}, HELPERS[kind]()
        owners[owner].helper = {"loss": helper} if is_in_dict else helper
        with trainer_adapter.TrainerAdapter(tmp_path) as training:
            training.begin("", 0, {"model": owners["model"]}, {"callback": Holder(owners["callback"])})
            training.load()
            for step in range(training.run.step, steps):
                training.lifecycle.step_begins()
                helper.rows.append(step)
                helper.total += step
                training.lifecycle.step_ended()
        return helper.rows, helper.total.item()

    assert (attempt(3), attempt(4), attempt(5)) == (([0, 1, 2], 3), ([0, 1, 2, 3], 6), ([0, 1, 2, 3, 4], 10))
    assert "initial values" not in caplog.text


STEPS, best = [], -1


class WithGlobals:
    calls = 0

    def __init__(self):
        total = 0

        def add(step):
            nonlocal total
            return (total := total + step)

        self.add = add

    def on_step(self, step):
        global best
        STEPS.append(step)
        best, WithGlobals.calls = max(best, 9 - step), WithGlobals.calls + 1
        return [*STEPS], best, WithGlobals.calls, self.add(step)


def test_the_global_variables_and_closures_of_a_callback_are_restored(memory, tmp_path, monkeypatch):
    monkeypatch.setattr(trainer_adapter, "_has_ended", {})

    def attempt(steps):
        new_process()
        globals().update(STEPS=[], best=-1)
        WithGlobals.calls, callback = 0, WithGlobals()
        with trainer_adapter.TrainerAdapter(tmp_path) as training:
            training.begin("", 0, {"model": torch.nn.Linear(1, 1)}, {"callback": Holder(callback)})
            training.load()
            for step in range(training.run.step, steps):
                training.lifecycle.step_begins()
                result = callback.on_step(step)
                training.lifecycle.step_ended()
        return result

    assert (attempt(3), attempt(5)) == (([0, 1, 2], 9, 3, 3), ([0, 1, 2, 3, 4], 9, 5, 10))
