"""What each `Storage` has to do. A new kind adds its line to KINDS."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

import pytest
import torch

from seamark._storage.disk.directory import KEPT, Directory
from seamark._storage.disk.disk_storage import DiskStorage, wait_for_writes
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._storage.memory.slots import slots_in
from support.one_rank import Call


class Kind(NamedTuple):
    """``last_move`` names the function with which a write makes its step readable."""

    make: Callable
    damage: Callable
    steps: Callable
    last_move: str


def damage_slot(memory, path, step):
    slot = next(slot for slot in slots_in(memory)[0] if slot.version and slot.version.step == step)
    slot.data(0, 8).bitwise_not_()


def damage_file(memory, path, step):
    file = path / f"step_{step:08}.pt"
    written_at = file.stat().st_mtime_ns
    file.write_bytes(file.read_bytes()[::-1])
    # A file with another time was written by another program, and is never replaced.
    os.utime(file, ns=(written_at, written_at))


KINDS = {
    "memory": Kind(
        lambda memory, path: MemoryStorage(memory, Call(), [()], lambda: False),
        damage_slot,
        lambda memory, path: slots_in(memory)[0],
        "seamark._storage.memory.slots.SnapshotSlot.publish",
    ),
    "disk": Kind(
        lambda memory, path: DiskStorage(Directory(str(path)), Call(), [()], None),
        damage_file,
        lambda memory, path: list(path.glob("*.pt")),
        "os.fsync",
    ),
}


@pytest.fixture(params=KINDS)
def kind(request):
    return KINDS[request.param]


@pytest.fixture
def attempt(kind, memory, tmp_path):
    """Makes the storage of a new attempt, which shares nothing with the earlier ones but the place."""
    return lambda: kind.make(memory, tmp_path)


def state_at(step):
    weights = {"w": torch.full((3, 5000), float(step)).T, "empty": torch.empty(0, 2, dtype=torch.bfloat16)}
    return {"model": weights, "totals": {"losses": [0.5, step], "pair": ("é", None), 7: b"\0"}}


def written(storage, *steps):
    for step in steps:
        assert storage.write(step, state_at(step)) == ""
    return storage


def assert_found(storage, step, state):
    found = storage.read(dict)
    assert (found.step, found.state["totals"]) == (step, state["totals"])
    torch.testing.assert_close(found.state["model"], state["model"], rtol=0, atol=0)


def test_an_empty_storage_has_no_state(attempt):
    assert attempt().read(dict) is None


def test_each_later_attempt_reads_the_newest_step(attempt):
    written(attempt(), 9, 10)
    for _ in range(2):
        assert_found(attempt(), 10, state_at(10))


def test_the_tensors_that_were_written_or_read_may_change_afterwards(attempt):
    attempt().write(1, state := state_at(1))
    state["model"]["w"].zero_()
    attempt().read(dict).state["model"]["w"].zero_()
    assert_found(attempt(), 1, state_at(1))


def test_a_damaged_step_is_passed_over_and_the_next_attempt_replaces_it(attempt, kind, memory, tmp_path):
    written(attempt(), 1, 2)
    kind.damage(memory, tmp_path, 2)
    assert_found(storage := attempt(), 1, state_at(1))
    assert storage.write(2, state_at(20)) == ""
    assert_found(attempt(), 2, state_at(20))


def test_a_write_that_fails_says_so_and_is_never_read(attempt, kind, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    storage = written(attempt(), 1)
    with monkeypatch.context() as patch:
        patch.setattr(kind.last_move, full)
        assert storage.write(2, state_at(2))
    # Memory that is full gives up all snapshots, because they would hide the newer states on the disk.
    found = attempt().read(dict)
    assert found is None if isinstance(storage, MemoryStorage) else found.step == 1


def test_a_write_that_is_interrupted_leaves_the_step_before(attempt, kind, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    storage = written(attempt(), 1, 2)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(kind.last_move, interrupt)
        storage.write(3, state_at(3))
    assert_found(attempt(), 2, state_at(2))


def test_old_steps_are_dropped(attempt, kind, memory, tmp_path):
    written(attempt(), *range(1, 10))
    assert len(kind.steps(memory, tmp_path)) <= KEPT


def test_a_part_on_the_disk_is_removed_only_if_another_part_of_its_step_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr("seamark._storage.disk.disk_storage.gather", lambda own, _: [own, (2, "its disk is full")])
    directory, parts = Directory(str(tmp_path)), [(0,), (1,)]
    disk = DiskStorage(directory, Call(), parts, None)
    for step in (1, 2, 3):
        disk.begin_copy(step, dict, parts)
    wait_for_writes()
    assert directory.steps((0,)) == {1, 3}
