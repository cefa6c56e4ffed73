"""Whole trainings on one rank, in which a thread makes the slots, and restores are in place."""

from __future__ import annotations

import copy
import itertools
import math
import os
import threading

import pytest
import torch
from torch import nn

import seamark
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._storage.memory import memory_storage, packing
from seamark._storage.memory.slots import SnapshotSlot, slots_in
from seamark._torch.background import LOW_PRIORITY
from support.one_rank import new_process
from support.standalone import wait_for


@pytest.fixture(autouse=True)
def _each_state_is_large(monkeypatch):
    monkeypatch.setattr(packing, "LARGE_STATE", 0)
    monkeypatch.setattr("seamark._storage.memory.index.LARGE_STATE", 0)
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))


def build(kind=torch.optim.AdamW, **settings):
    new_process()
    torch.manual_seed(0)
    model = nn.Linear(200, 200)
    return model, kind(model.parameters(), **settings)


def update(model, optimizer, factor=1.0, *, set_to_none=True):
    (model(torch.randn(4, 200)).square().mean() * factor).backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none=set_to_none)


def settle(state):
    """Waits for all threads."""
    state._run.snapshots.last_vote()
    wait_for_writes()
    if slots := getattr(state._run._memory, "slots", None):
        wait_for("the slots", lambda: not slots.are_being_made)


def capacities(memory):
    return [slot.capacity for slot in slots_in(memory.within("0"))[0] if slot.capacity]


def test_steps_go_on_while_the_slots_are_made_and_saves_free_none(memory, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO", "seamark")
    may_grow, threads = threading.Event(), []

    def grow(*arguments, original=SnapshotSlot.grow):
        threads.append(threading.current_thread().name)
        assert may_grow.wait(60)
        return original(*arguments)

    monkeypatch.setattr(SnapshotSlot, "grow", grow)
    model, optimizer = build()
    state = seamark.track(tmp_path, save_every=0, max_overhead=1e6, model=model, optimizer=optimizer)
    for step in state.steps(40):
        update(model, optimizer)
        if step >= 5:
            may_grow.set()
            settle(state)
    assert (threads, len(capacities(memory))) == (["seamark-slots"] * 2, 2)
    line = "the state has 487.5 kB; snapshots take 975.1 kB of a host's memory, and checkpoints up to 1.9 MB of disk"
    assert caplog.text.count(line) == 1


def priority_of(name):
    """That of the newest thread with this name. Those of earlier tests may be ending."""
    *_, thread = (thread for thread in threading.enumerate() if thread.name == name)
    return os.getpriority(os.PRIO_PROCESS, thread.native_id)


def test_saves_leave_the_processor_to_the_steps(memory, tmp_path):
    model, optimizer = build()
    for _ in (state := seamark.track(tmp_path, save_every=0, model=model, optimizer=optimizer)).steps(5):
        update(model, optimizer)
        settle(state)
    nice = {name: priority_of(name) for name in ("MainThread", "seamark-snapshots", "seamark-disk")}
    assert nice["seamark-snapshots"] == nice["MainThread"]
    assert nice["seamark-disk"] == min(nice["MainThread"] + LOW_PRIORITY, 19)


def swap_for_evaluation(model, optimizer):
    trained = model.weight.detach().clone()
    model.weight.data.zero_()
    model.weight.data.copy_(trained)


MID_STEP = {
    "a swap for evaluation": swap_for_evaluation,
    "one value through .data": lambda model, optimizer: model.weight.data[100, 100].add_(1),
    "halved moments": lambda model, optimizer: optimizer.state[model.weight]["exp_avg"].data.mul_(0.5),
    "a reset of the optimizer": lambda model, optimizer: optimizer.state.clear(),
}


@pytest.mark.parametrize("change", MID_STEP)
@pytest.mark.parametrize("fault_in", [5, 7])
def test_a_change_in_the_middle_of_a_step_gives_the_plain_bits(change, fault_in, memory):
    def train(last, *, is_tracked=True):
        model, optimizer = build()
        state = is_tracked and seamark.track(None, max_overhead=None, model=model, optimizer=optimizer)
        first = state and state.step

        for step in state.steps(10) if state else range(10):
            if step in (5, 7):
                MID_STEP[change](model, optimizer)
            update(model, optimizer)
            if step == last:
                break
        if state:
            # A break does not wait for the thread that completes the last snapshot.
            settle(state)
        return model.weight.tolist(), first

    plain, _ = train(9, is_tracked=False)
    train(fault_in)
    assert train(9) == (plain, fault_in)


def test_a_bad_step_is_found_by_the_copy_and_computed_again(memory):
    model, optimizer = build()
    for _ in range(8):
        update(model, optimizer)
    plain = model.weight.tolist()

    def train(bad):
        model, optimizer = build()
        for step in seamark.track(None, max_overhead=None, model=model, optimizer=optimizer).steps(8):
            update(model, optimizer)
            if step == bad:
                model.weight.data[100, 100] = math.nan
        return model.weight.tolist()

    with pytest.raises(BadStep, match="step 4"):
        train(4)
    assert train(None) == plain


class Copying(torch.optim.AdamW):
    """As bitsandbytes' optimizers do."""

    def load_state_dict(self, state):
        super().load_state_dict(copy.deepcopy(state))


@pytest.mark.parametrize("kind", [torch.optim.AdamW, Copying])
@pytest.mark.parametrize("source", ["memory", "disk"])
def test_a_restore_keeps_all_addresses(kind, source, memory, tmp_path, monkeypatch):
    """The script warms up and keeps its tensors, as one that captures a CUDA graph."""

    def train(steps, directory):
        model, optimizer = build(kind, lr=(rate := torch.tensor(0.01)))
        totals = {"steps": (count := torch.zeros(()))}
        update(model, optimizer, set_to_none=False)

        def tensors():
            own = [(weight, weight.grad, *optimizer.state[weight].values()) for weight in model.parameters()]
            return [*itertools.chain(*own), optimizer.param_groups[0]["lr"], totals["steps"]]

        before = [tensor.detach() for tensor in tensors()]
        state = directory and seamark.track(
            directory, max_overhead=None, model=model, optimizer=optimizer, totals=totals
        )
        first = state and state.step
        for _ in state.steps(steps) if state else range(steps):
            assert [tensor.data_ptr() for tensor in tensors()] == [tensor.data_ptr() for tensor in before]
            update(model, optimizer, set_to_none=False)
            rate.mul_(0.9), count.add_(1)
        return [tensor.tolist() for tensor in before], first

    if source == "disk":
        monkeypatch.delenv("SEAMARK_MEMORY_FD")
    train(4, tmp_path)
    assert train(8, tmp_path) == (train(8, None)[0], 4 if source == "disk" else 3)


def test_a_restore_overwrites_no_constant_and_joins_no_equal_tensors(memory):
    def train(steps, *, is_tracked=True):
        model, optimizer = build(lr=(first_rate := torch.tensor(0.01)))
        zeros = torch.zeros(20_000)
        totals = {"a": zeros, "b": zeros}
        update(model, optimizer)
        optimizer.state[model.bias]["before"] = anchor = model.bias.detach().clone()
        objects = {"model": model, "optimizer": optimizer, "totals": totals}
        for step in seamark.track(None, max_overhead=None, **objects).steps(steps) if is_tracked else range(steps):
            optimizer.param_groups[0]["lr"] = first_rate / (1 + step)
            update(model, optimizer)
            optimizer.state[model.bias]["before"] = model.bias.detach().clone()
            if step == 0:
                totals.update(a=zeros + 1, b=zeros + 1)
            totals["a"] += step > 4
        return [tensor.tolist() for tensor in (model.weight, zeros, anchor, *totals.values())]

    train(4)
    assert train(8) == train(8, is_tracked=False)


def test_moments_are_known_to_be_finite_before_the_first_slot_is_ready(memory):
    model, optimizer = build()
    with pytest.raises(BadStep, match="exp_avg_sq"):
        for step in seamark.track(None, model=model, optimizer=optimizer).steps(5):
            update(model, optimizer, 1e30 if step == 1 else 1.0)


def test_a_state_that_grows_in_each_step_gets_snapshots(memory):
    history = [torch.ones(100_000)]
    for step in (state := seamark.track(None, history=history)).steps(12):
        history.append(torch.ones(20_000))
        settle(state)
        assert step < 6 or state._run._memory.kept.confirmed.step >= step - 1


def test_a_bad_step_is_found_although_the_next_one_crashes_before_its_check_has_ended(memory, monkeypatch):
    def train():
        model, optimizer = build()
        for step in (state := seamark.track(None, max_overhead=None, model=model, optimizer=optimizer)).steps(8):
            settle(state)
            torch.distributions.Categorical(logits=model.weight, validate_args=True)
            update(model, optimizer, math.nan if step == 4 else 1.0)

    def until_the_crash(storage, original=memory_storage.MemoryStorage.finish_copy):
        return None if (result := original(storage)).not_finite else result

    monkeypatch.setattr(memory_storage.MemoryStorage, "finish_copy", until_the_crash)
    with pytest.raises(ValueError, match="logits"):
        train()
    with pytest.raises(BadStep, match="step 4"):
        train()
