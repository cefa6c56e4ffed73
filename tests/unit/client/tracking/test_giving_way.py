"""Whole trainings on one rank, on a host that has little memory, or runs out of it."""

from __future__ import annotations

import math
import os
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import seamark
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._storage.memory import budget, copying, packing
from seamark._storage.memory.slots import slots_in
from seamark._storage.save_order import SaveOrder
from support.one_rank import end_job, new_process
from support.standalone import wait_for

WIDTH = 1300
STATE_MEGABYTES = 3 * 4 * WIDTH * WIDTH / 2**20


class Fault(Exception):
    pass


@pytest.fixture(autouse=True)
def _one_training(monkeypatch):
    monkeypatch.setattr("seamark.inprocess.call_wrapper.CallWrapper.next_place", lambda _: (0, 0))
    assert STATE_MEGABYTES * 2**20 > packing.LARGE_STATE


@pytest.fixture
def room(monkeypatch):
    return lambda copies: monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", str(int(copies * STATE_MEGABYTES)))


def train(directory, steps=10, then=lambda step, state: None, *, is_tracked=True, **options):
    """Returns the weights, and the step at which the training has begun. It keeps its gradients until the next step."""
    new_process()
    torch.manual_seed(0)
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.AdamW(model.parameters())
    state = is_tracked and seamark.track(directory, model=model, optimizer=optimizer, **options)
    first = state and state.step
    for step in state.steps(steps) if state else range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, WIDTH)).square().mean().backward()
        optimizer.step()
        if state:
            state._run.snapshots.last_vote()
            wait_for("the buffers", lambda: not getattr(state._run._memory, "slots", READY).are_being_made)
        then(step, SimpleNamespace(tracked=state, model=model))
    return model.weight.double().sum().item(), first


READY = SimpleNamespace(are_being_made=False)


@pytest.fixture(scope="module")
def plain():
    return train(None, is_tracked=False)[0]


def fail_in(number):
    def then(step, _):
        if step == number:
            raise Fault

    return then


def held(memory):
    """The copies of the state in the host's memory."""
    slots = slots_in(memory.within("0")).get(0, [])
    return round(sum(slot.capacity for slot in slots) / 2**20 / STATE_MEGABYTES, 1)


@pytest.mark.parametrize(("copies", "taken", "first"), [(0.5, 0, 0), (1.2, 1, 7), (2.2, 2, 7)])
def test_snapshots_stay_within_their_room_whatever_the_first_gradients_need(
    copies, taken, first, memory, room, plain, caplog
):
    room(copies)
    with pytest.raises(Fault):
        train(None, then=fail_in(7))
    assert held(memory) == taken
    assert caplog.text.count("too little room") == (taken < 2)
    assert train(None) == (plain, first)


def test_a_tensor_with_two_names_is_held_once_and_comes_back_under_both(memory):
    def count(until):
        new_process()
        weights = torch.zeros(int(STATE_MEGABYTES * 2**18))
        first, second = {"weights": weights}, {"weights": weights.detach()}
        for step in (state := seamark.track(None, max_overhead=None, first=first, second=second)).steps(8):
            first["weights"] += 1
            state._run.snapshots.last_vote()
            if step == until:
                raise Fault
        return first["weights"].unique().tolist(), second["weights"].unique().tolist()

    with pytest.raises(Fault):
        count(5)
    assert held(memory) <= 2.1
    assert count(None) == ([8.0], [8.0])


def test_the_reserve_for_a_growing_state_costs_no_protection(memory, monkeypatch, caplog):
    monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", "52")
    new_process()
    history = [torch.ones(20 << 18)]
    for _ in (state := seamark.track(None, max_overhead=None, history=history)).steps(9):
        if len(history) < 6:
            history.append(torch.ones(1 << 18))
        state._run.snapshots.last_vote()
    assert (state._run._memory.room.slots, state._run.snapshots.confirmed_step) == (2, 8)
    assert "too little room" not in caplog.text


def test_a_failure_in_the_only_buffer_falls_back_to_the_checkpoint(memory, room, plain, tmp_path, monkeypatch):
    def half_a_copy(self, number, tensor, floats, original=copying._FromHost._copy_large):
        original(self, number, tensor, floats)
        raise KeyboardInterrupt

    def break_the_next_copy(step, _):
        wait_for_writes()
        if step == 6:
            patch.setattr(copying._FromHost, "_copy_large", half_a_copy)

    room(1.2)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        train(tmp_path, then=break_the_next_copy, save_every=0)
    saved = max(Directory(str(tmp_path)).steps(()))
    assert {version.step for version in SaveOrder.read(memory.within("0")).dropped} == {saved}
    assert not any(slot.version for slot in slots_in(memory.within("0"))[0])
    assert train(tmp_path) == (plain, saved)


def test_a_bad_step_does_not_overwrite_the_only_snapshot(memory, room, plain):
    def spoil(step, run):
        if step == 6:
            run.model.weight.data[5, 5] = math.nan

    room(1.2)
    with pytest.raises(BadStep):
        train(None, then=spoil)
    assert train(None) == (plain, 6)


def test_two_buffers_give_snapshots_during_a_slow_write(memory, room, plain, tmp_path, monkeypatch):
    may_write, newest = threading.Event(), []

    def write(*arguments, original=Directory.write):
        assert may_write.wait(60)
        original(*arguments)

    def then(step, run):
        newest.append(run.tracked._run.snapshots.confirmed_step)
        if step == 9:
            may_write.set()

    monkeypatch.setattr(Directory, "write", write)
    assert train(tmp_path, then=then, save_every=0)[0] == plain
    assert newest[-4:] == [6, 7, 8, 9]
    assert held(memory) < 2.5


def test_pressure_takes_the_buffers_within_a_step_and_a_checkpoint_replaces_them(
    memory, plain, tmp_path, monkeypatch, caplog
):
    def evaluate(step, _):
        if step == 5:
            assert held(memory) >= 2
            with monkeypatch.context() as patch:
                patch.setattr(budget, "free_bytes", lambda: 0)
                wait_for("the buffers to be freed", lambda: not held(memory))
        if step == 9:
            assert (held(memory), len(Directory(str(tmp_path)).steps(()))) == (0, 1)

    monkeypatch.setattr(budget, "LONGEST_LOOK", budget.SHORTEST_LOOK)
    assert train(tmp_path, then=evaluate)[0] == plain
    assert caplog.text.count("because the host was running out of memory: none are taken") == 1


def test_the_last_snapshot_is_saved_before_it_is_freed_if_there_is_time(memory, plain, tmp_path, monkeypatch):
    def evaluate(step, _):
        if step == 5:
            with monkeypatch.context() as patch:
                patch.setattr(budget, "free_bytes", lambda: int(0.1 * STATE_MEGABYTES * 2**20))
                wait_for("the buffers to be freed", lambda: not held(memory))
            raise Fault

    monkeypatch.setattr(budget, "LONGEST_LOOK", 0.5)
    with pytest.raises(Fault):
        train(tmp_path, then=evaluate)
    assert train(tmp_path) == (plain, 5)


def test_a_kill_for_memory_saves_and_frees_the_snapshots_and_later_jobs_remember_it(
    memory, room, plain, tmp_path, monkeypatch, caplog
):
    with pytest.raises(Fault):
        train(tmp_path, then=fail_in(5))
    kills = budget.oom_kills() + 1
    monkeypatch.setattr(budget, "oom_kills", lambda: kills)
    budget.give_way_after_kill()
    assert held(memory) == 0
    assert train(tmp_path)[1] == 5
    assert "because the kernel has killed a process for lack of memory" in caplog.text
    end_job()
    assert (train(tmp_path, 16)[1], held(memory)) == (10, 0)
    end_job()
    room(3)
    assert train(tmp_path, 22)[1] == 16
    assert held(memory) >= 2


@pytest.mark.parametrize(
    "error", [MemoryError(), OSError(12, os.strerror(12)), RuntimeError("DefaultCPUAllocator: can't allocate memory")]
)
@pytest.mark.parametrize("place", ["_FromHost._copy_large", "_FromHost._check"])
def test_a_failed_allocation_fails_no_rank(error, place, memory, plain, monkeypatch, caplog):
    def refuse(*_):
        raise error

    def then(step, _):
        if step == 5:
            monkeypatch.setattr(f"seamark._storage.memory.copying.{place}", refuse)

    assert train(None, then=then)[0] == plain
    assert held(memory) == 0
    assert "because an allocation for a snapshot has failed" in caplog.text


@pytest.mark.parametrize(("steps_after_kill", "is_kept"), [(1, False), (2, True)])
def test_a_kill_for_memory_after_which_the_rank_has_trained_on_frees_nothing(
    steps_after_kill, is_kept, memory, room, tmp_path, monkeypatch
):
    with pytest.raises(Fault):
        train(tmp_path, then=fail_in(5))
    survived = budget.SurvivedKills(memory)
    kills = budget.oom_kills() + 1
    monkeypatch.setattr(budget, "oom_kills", lambda: kills)
    survived.look(5)
    survived.look(5 + steps_after_kill)
    budget.give_way_after_kill()
    assert bool(held(memory)) == is_kept
