"""seamark.track on one rank. A fault is an exception, after which the script begins again as a new process would."""

from __future__ import annotations

import collections
import copy
import math
import os
import random
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import seamark
from seamark._checkpoint_files import saving
from seamark._storage.memory.slots import slots_in
from support.one_rank import Diary, new_process
from support.standalone import wait_for


class Fault(Exception):
    pass


@pytest.fixture(autouse=True)
def _own_process(monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))
    new_process()
    yield
    new_process()


def notes(caplog) -> str:
    return "\n".join(record.message for record in caplog.records if record.name == "seamark")


class Plain:
    """Stands where the result of track() does, in the same script without Seamark."""

    step = 0

    def __init__(self, *_, **objects):
        self.epochs = range

    def steps(self, until):
        while self.step < until:
            self.step += 1
            yield self.step - 1

    def epoch(self, loader):
        for self.batch_index, batch in enumerate(loader):
            yield batch

    def data(self, loader):
        while True:
            yield from loader


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.full((3,), index / 12) + torch.rand(3) + random.random()


def build(width=4):
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(1)
    model = nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width), nn.Dropout(), nn.Linear(width, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9)
    return {"model": model, "optimizer": optimizer, "schedule": schedule, "totals": {"best": math.inf, "losses": []}}


def backward(made, inputs=None):
    loss = made["model"](torch.randn(4, 3) * np.random.rand() if inputs is None else inputs).square().mean()
    loss.backward()
    made["totals"]["losses"].append(loss.item())
    return loss


def update(made):
    made["optimizer"].step()
    made["optimizer"].zero_grad()


def by_steps(state, made, fault):
    fixed = torch.randn(4, 3)
    for step in state.steps(9):
        made["optimizer"].zero_grad()
        loss = backward(made, fixed if step % 2 else None)
        fault()
        if step == 4:
            continue
        made["optimizer"].step()
        made["schedule"].step()
    fault()
    return loss.item()


def accumulating(state, made, fault):
    for step in state.steps(9):
        backward(made)
        if step % 3 == 2:
            update(made)
        fault()


def never_zeroing(state, made, fault):
    for _ in state.steps(6):
        backward(made)
        made["optimizer"].step()
        fault()


def two_stages(state, made, fault):
    for step in state.steps(100):
        backward(made), fault(), update(made)
        if step == 3:
            break
    made["model"][0].requires_grad_(False)
    made["model"][2].eval()
    for _ in state.steps(8):
        backward(made), fault(), update(made)


def by_epochs(state, made, fault, **options):
    loader = DataLoader(Samples(), 4, shuffle=True, **options)
    for epoch in state.epochs(3):
        made["totals"]["seen"] = []
        made["model"].train()
        for inputs in state.epoch(loader):
            loss = backward(made, inputs)
            made["totals"]["seen"].append((epoch, state.batch_index))
            fault(), update(made)
        made["totals"]["best"] = min(made["totals"]["best"], made["model"].eval()(torch.randn(2, 3)).sum().item())
        made["totals"]["losses"].append((loss.item(), len(made["totals"]["seen"])))
        made["schedule"].step()
        fault()


def with_a_generator(state, made, fault):
    by_epochs(state, made, fault, generator=torch.Generator().manual_seed(3))


def shuffling_by_hand(state, made, fault):
    samples = torch.randn(12, 3)
    for _ in state.epochs(3):
        order, rate = torch.randperm(12), made["optimizer"].param_groups[0]["lr"]
        scale = rate + len(made["totals"]["losses"])
        for first in state.epoch(range(0, 12, 4)):
            backward(made, samples[order[first : first + 4]] * scale), fault(), update(made), made["schedule"].step()


def two_loops_in_an_epoch(state, made, fault):
    for _ in state.epochs(2):
        for samples in (torch.arange(24.0).view(2, 4, 3), -torch.arange(36.0).view(3, 4, 3)):
            for inputs in state.epoch(samples):
                backward(made, inputs), fault(), update(made)


def by_plain_epochs(state, made, fault):
    loader = DataLoader(Samples(), 4, shuffle=True)
    for _ in range(3):
        for inputs in state.epoch(loader):
            backward(made, inputs), fault(), update(made)
        made["schedule"].step()


def with_data(state, made, fault):
    batches = state.data(DataLoader(Samples(), 4, shuffle=True))
    first = next(batches)
    for _ in state.steps(8):
        backward(made, next(batches) + first), fault(), update(made)


def with_plain_variables(state, made, fault):
    total, best, recent, previous = 0.0, None, collections.deque(maxlen=2), torch.zeros(4, 3)
    for step in state.steps(8):
        previous = previous / 2 + torch.randn(4, 3)
        recent.append(backward(made, previous).item())
        total += sum(recent)
        if step % 3 == 1:
            best = {key: value.clone() for key, value in made["model"].state_dict().items()}
        fault(), update(made)
    return total, best["0.weight"].tolist()


def with_untracked_objects(state, made, fault):
    critic = nn.Linear(1, 1)
    other = torch.optim.Adam(critic.parameters())
    forgotten = torch.optim.lr_scheduler.ExponentialLR(made["optimizer"], 0.5)
    for _ in state.epochs(2):
        target = copy.deepcopy(made["model"]).eval()
        for inputs in state.epoch(DataLoader(Samples(), 4)):
            critic(made["model"](inputs + target(inputs).detach())).square().mean().backward()
            fault(), update(made), other.step(), other.zero_grad()
            made["model"][2].p *= 0.9
        forgotten.step()
    return critic.weight.tolist()


def with_a_curriculum(state, made, fault):
    samples = torch.randn(12, 3)
    for _ in state.epochs(3):
        order = made["model"].eval()(samples)[:, 0].argsort().tolist()
        for inputs in state.epoch(DataLoader(torch.utils.data.Subset(samples, order), 4)):
            made["model"].train()
            backward(made, inputs), fault(), update(made)


def stopping_at_the_top(state, made, fault):
    for _ in state.epochs(4):
        if made["model"][1].num_batches_tracked > 4:
            break
        for inputs in state.epoch(torch.arange(36.0).view(3, 4, 3)):
            backward(made, inputs), fault(), update(made)


def growing(state, made, fault):
    for step in state.steps(8):
        if step in (2, 5):
            made["model"].append(nn.Linear(1, 1))
            made["optimizer"].add_param_group({"params": made["model"][-1].parameters(), "lr": 0.05})
        backward(made), fault(), update(made)


def result(script, track, fault_at=-1, directory=None, **options):
    """The script's result, and how often it has come to a place of a fault."""
    calls = Diary()

    def fault():
        calls.append(None)
        if calls.count() - 1 == fault_at:
            raise Fault

    new_process()
    made = build()
    returned = script(track(directory, **options, **made), made, fault)
    weights = [tensor.tolist() for tensor in made["model"].state_dict().values()]
    return (returned, weights, made["totals"], torch.rand(1).item()), calls.count()


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    "script",
    [
        by_steps,
        accumulating,
        never_zeroing,
        two_stages,
        by_epochs,
        with_a_generator,
        shuffling_by_hand,
        two_loops_in_an_epoch,
        by_plain_epochs,
        with_data,
        with_plain_variables,
        with_untracked_objects,
        with_a_curriculum,
        stopping_at_the_top,
        growing,
    ],
)
def test_a_fault_at_any_step_gives_the_bits_of_the_plain_script(memory, caplog, monkeypatch, script) -> None:
    # On a busy machine, the time in which each step gets a snapshot would end before the script.
    monkeypatch.setattr("seamark._engine.pacing.CREDIT", 1_000.0)
    expected, places = result(script, Plain)
    for fault_at in range(places):
        for area in memory.areas().values():
            area.free()
        with pytest.raises(Fault):
            result(script, seamark.track, fault_at)
        found, rest = result(script, seamark.track)
        assert found == expected, fault_at
        assert rest <= places - fault_at + 1, "more than one finished step was repeated"
    told = {note[:36] for note in notes(caplog).splitlines()}
    passes_loops = script in (two_stages, by_plain_epochs)
    assert told == ({"the training resumes in a later loop"} if passes_loops else set())


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("persistent_workers", [False, True])
def test_workers_of_a_loader_give_the_same_batches(memory, caplog, persistent_workers) -> None:
    def script(*arguments):
        by_epochs(*arguments, num_workers=1, persistent_workers=persistent_workers)

    with pytest.raises(Fault):
        result(script, seamark.track, 5)
    assert result(script, seamark.track)[0] == result(script, Plain)[0]
    assert notes(caplog) == ""


def simple(until, after_step=lambda step: None):
    def script(state, made, fault):
        for step in state.steps(until):
            backward(made), fault(), update(made), after_step(step)

    return script


def test_without_an_agent_a_new_run_continues_from_the_disk(tmp_path: Path, caplog) -> None:
    def wait_for_the_disk(step):
        if step == 4:
            wait_for("a checkpoint", lambda: list(tmp_path.glob("*.pt")))

    with pytest.raises(Fault):
        result(simple(8, wait_for_the_disk), seamark.track, 6, tmp_path, save_every=0)
    found, steps = result(simple(8), seamark.track, directory=tmp_path)
    assert (found, steps < 8) == (result(simple(8), Plain)[0], True)
    assert result(simple(11), seamark.track, directory=tmp_path) == (result(simple(11), Plain)[0], 3)
    assert f"the training continues from the state in {tmp_path}" in notes(caplog)
    assert torch.load(tmp_path / "step_00000011.pt")["model"]["0.weight"].shape == (4, 3)


def test_a_later_run_makes_further_epochs(tmp_path: Path) -> None:
    def script(count):
        def run(state, made, fault):
            for _ in state.epochs(count):
                made["totals"]["losses"].append(torch.rand(1).item())
                for inputs in state.epoch(DataLoader(Samples(), 4, shuffle=True)):
                    backward(made, inputs), fault(), update(made)

        return run

    result(script(2), seamark.track, directory=tmp_path)
    assert result(script(3), seamark.track, directory=tmp_path) == (result(script(3), Plain)[0], 3)


def test_a_damaged_snapshot_gives_way_to_the_older_one(memory, caplog) -> None:
    with pytest.raises(Fault):
        result(simple(8), seamark.track, 5)
    newest = max(slots_in(memory.within("0"))[0], key=lambda slot: slot.version)
    newest.data(0, 1).add_(1)
    assert result(simple(8), seamark.track) == (result(simple(8), Plain)[0], 4)
    assert "does not match its checksum, and is not used" in notes(caplog)


def test_a_damaged_file_gives_way_to_the_older_one(tmp_path: Path, caplog) -> None:
    for until in (3, 5):
        result(simple(until), seamark.track, directory=tmp_path)
    os.truncate(tmp_path / "step_00000005.pt", 100)
    assert result(simple(8), seamark.track, directory=tmp_path) == (result(simple(8), Plain)[0], 5)
    assert "step_00000005.pt is 100 bytes" in notes(caplog)


def test_a_file_cannot_run_code(tmp_path: Path, monkeypatch, caplog) -> None:
    class Harmful:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "harm"),)

    with monkeypatch.context() as patched:
        patched.setattr(torch.serialization, "get_unsafe_globals_in_checkpoint", lambda _: [])
        seamark.checkpoints.save(tmp_path, 3, {"model": Harmful()})
    assert seamark.track(tmp_path, **build()).step == 0
    assert "can't be loaded by torch without executing code" in notes(caplog)
    assert not (tmp_path / "harm").exists()


def test_a_disk_that_hangs_delays_no_step_and_is_reported(memory, tmp_path: Path, monkeypatch, caplog) -> None:
    released, write = threading.Event(), saving.HashedFile.write
    monkeypatch.setattr(saving.HashedFile, "write", lambda *arguments: released.wait() and write(*arguments))
    monkeypatch.setattr("seamark._engine.save_schedule.LEAST_PATIENCE", 0.0)

    def after_step(step):
        if step == 19:
            wait_for("the report", lambda: "step 1 is not saved: its write has not ended" in notes(caplog))
            released.set()

    try:
        found, _ = result(simple(20, after_step), seamark.track, directory=tmp_path, save_every=0)
    finally:
        released.set()
    assert found == result(simple(20), Plain)[0]
    assert torch.load(tmp_path / "step_00000001.pt")["totals"]["losses"] == found[2]["losses"][:1]


def test_a_full_disk_ends_no_training(tmp_path: Path, monkeypatch, caplog) -> None:
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(saving.HashedFile, "write", full)
    assert result(simple(5), seamark.track, directory=tmp_path, save_every=0) == result(simple(5), Plain)
    assert "step 5 is not saved, so a later run would resume from an earlier step" in notes(caplog)
    assert "No space left on device" in notes(caplog)


@pytest.mark.parametrize("known_ahead", [True, False])
def test_too_little_memory_is_one_warning_and_the_disk_protects(memory, tmp_path, monkeypatch, caplog, known_ahead):
    if known_ahead:
        monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", "0")
    else:
        monkeypatch.setattr("seamark._storage.memory.slots.free_bytes", lambda: 0)
    with pytest.raises(Fault):
        result(simple(8), seamark.track, 6, tmp_path, save_every=0)
    assert notes(caplog).count("none are taken, so checkpoints block training") == 1
    assert result(simple(8), seamark.track, directory=tmp_path) == (result(simple(8), Plain)[0], 2)


def test_costly_snapshots_are_left_out(memory, monkeypatch) -> None:
    monkeypatch.setattr("seamark._engine.pacing.CREDIT", 0.0)
    with pytest.raises(Fault):
        result(simple(30), seamark.track, 29, max_overhead=1e-9)
    found, steps = result(simple(30), seamark.track)
    assert (found, 20 < steps < 30) == (result(simple(30), Plain)[0], True)


def test_gradients_that_the_script_deletes_take_no_memory(memory) -> None:
    with pytest.raises(Fault):
        result(by_steps, seamark.track, 3)
    described = {slot.version.step: slot.description for slot in slots_in(memory.within("0"))[0]}
    assert sorted(described) == [2, 3]
    assert described[3].entries[" gradients"].contents == []


def test_a_count_by_enumerate_is_a_known_loss(memory, caplog, monkeypatch) -> None:
    monkeypatch.setenv("SEAMARK_ACCEPT_DIFFERENCE", "1")

    def script(state, made, fault):
        for number, inputs in enumerate(state.epoch(DataLoader(Samples(), 4))):
            backward(made, inputs * number), fault(), update(made)

    with pytest.raises(Fault):
        result(script, seamark.track, 2)
    result(script, seamark.track)
    assert "differs" in notes(caplog)
    assert "the count of enumerate()" in notes(caplog)


@pytest.mark.parametrize("fault_at", [4, 10], ids=["first epoch", "second epoch"])
def test_the_code_between_two_loops_of_an_epoch_sees_its_first_weights(memory, capsys, fault_at) -> None:
    def script(state, made, fault):
        for _ in state.epochs(2):
            for turn in range(2):
                for inputs in state.epoch(DataLoader(Samples(), 4)):
                    backward(made, inputs), fault(), update(made)
                if turn == 0:
                    print(made["model"][0].bias.tolist())

    with pytest.raises(Fault):
        result(script, seamark.track, fault_at)
    first = capsys.readouterr().out.splitlines()[-1]
    result(script, seamark.track)
    assert capsys.readouterr().out.splitlines()[0] == first


def test_a_finished_training_says_so(tmp_path: Path, caplog) -> None:
    result(simple(3), seamark.track, directory=tmp_path)
    assert notes(caplog) == ""
    assert result(simple(3), seamark.track, directory=tmp_path) == (result(simple(3), Plain)[0], 0)
    assert f"the run in {tmp_path} already has 3 steps, so this loop is skipped. To start" in notes(caplog)


@pytest.mark.parametrize(
    ("objects", "message"),
    [
        ({"best": 1.0}, "track.. got 'best', a float without state_dict"),
        ({"totals": {"seen": {1}}}, r"""can't save state\["totals"\]\["seen"\] is set"""),
        ({"loader": DataLoader([1])}, r"'loader', a loader: give it to state.epoch\(\)"),
    ],
)
def test_an_object_that_cannot_be_saved_is_named(objects, message) -> None:
    with pytest.raises(TypeError, match=message):
        seamark.track(None, **objects)


def test_a_value_that_cannot_be_saved_is_named_after_the_first_step() -> None:
    totals, steps = {}, []
    with pytest.raises(TypeError, match=r"""state\["totals"\]\["file"\] is pathlib"""):
        for step in seamark.track(None, totals=totals).steps(5):
            totals["file"] = Path()
            steps.append(step)
    assert steps == [0]


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        (lambda made: made.update(build(5)), "model.0.weight had the shape [4, 3], and has [5, 3] now"),
        (lambda made: made.pop("totals"), "it has totals, which the script does not have"),
        (lambda made: made.update(history=[]), "it has no history"),
        (
            lambda made: made.update(optimizer=torch.optim.SGD(made["model"].parameters())),
            "optimizer was of the class AdamW, and is of the class SGD now",
        ),
        (
            lambda made: made.update(optimizer=torch.optim.AdamW(made["model"][0].parameters())),
            "optimizer refuses it (ValueError: loaded state dict contains a parameter group",
        ),
    ],
)
def test_a_saved_state_that_does_not_fit_names_the_object_and_the_difference(tmp_path, change, difference) -> None:
    result(simple(2), seamark.track, directory=tmp_path)
    new_process()
    change(made := build())
    with pytest.raises(seamark.RestartAbort) as raised:
        list(seamark.track(tmp_path, **made).steps(3))
    assert f"the saved state in {tmp_path} does not fit this script: {difference}" in raised.value.reason


def test_a_progress_bar_knows_the_length_and_a_break_ends_the_loop() -> None:
    state = seamark.track(None, **build())
    held = state.steps(5)
    for step in held:
        if step == 1:
            break
    assert (state.step, len(held), len(state.epoch(range(7)))) == (2, 3, 7)


def test_a_later_job_knows_the_failures_of_an_earlier_one(memory, tmp_path, monkeypatch) -> None:
    for fault in (3, 2):
        with pytest.raises(Fault):
            result(simple(8), seamark.track, fault, tmp_path)
    result(simple(8), seamark.track, directory=tmp_path)
    monkeypatch.delenv("SEAMARK_MEMORY_FD")
    result(simple(12), seamark.track, directory=tmp_path)
    assert torch.load(tmp_path / "step_00000012.pt")[" failures"][1:4] == (2, 0, 0)
