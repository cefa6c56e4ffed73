"""The bounds of the disk and the network, and their settings."""

from __future__ import annotations

import ctypes
import errno
import hashlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import seamark
from seamark._checkpoint_files import files, streams
from seamark._storage.disk.directory import Directory, steps_to_keep
from seamark._storage.disk.disk_storage import DiskStorage, wait_for_writes
from seamark._storage.memory import mirror
from seamark._storage.memory.description import Description
from seamark._storage.memory.retention import Version
from seamark._storage.memory.slots import Slots
from seamark._worker.host.host_memory import HostMemory
from support.one_rank import Call

STATE = {"weights": torch.arange(10_000.0)}


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr(streams, "PIECE_BYTES", 4096)
    monkeypatch.setattr(mirror, "PIECE_BYTES", 4096)


def test_an_interface_that_the_host_lacks_is_refused(monkeypatch):
    monkeypatch.setenv("SEAMARK_MIRROR_INTERFACE", "lo")
    assert mirror.chosen_interface() == "lo"
    monkeypatch.setenv("SEAMARK_MIRROR_INTERFACE", "missing0")
    with pytest.raises(ValueError, match="SEAMARK_MIRROR_INTERFACE=missing0 is not .*: set it to one of .*lo"):
        mirror.chosen_interface()


@pytest.mark.parametrize(("options", "count"), [({}, 4), ({"save_every": 300}, 1)])
def test_track_follows_the_variables_unless_the_script_says_otherwise(options, count, memory, tmp_path, monkeypatch):
    monkeypatch.setenv("SEAMARK_SAVE_EVERY", "0")
    monkeypatch.setenv("SEAMARK_KEPT_SAVES", "4")
    state = seamark.track(tmp_path, totals={}, max_overhead=None, **options)
    for _ in state.steps(20):
        state._run.snapshots.last_vote()
        wait_for_writes()
    assert len(list(tmp_path.glob("*.pt"))) == count


@pytest.mark.parametrize(
    ("wanted", "complete", "is_divided", "kept"),
    [(1, 30, True, 2), (1, 10, True, 4), (1, None, True, 3), (1, 40, True, 3), (1, None, False, 2), (5, 30, True, 5)],
)
def test_a_part_keeps_the_last_complete_step(wanted, complete, is_divided, kept):
    assert steps_to_keep(wanted, {10, 20, 30}, complete, is_divided=is_divided) == kept


def test_one_kept_save_needs_room_for_two_and_outlasts_the_failures_of_another_part(tmp_path, monkeypatch):
    directory, parts, beside = Directory(str(tmp_path), kept=1), [(0,), (1,)], {}
    monkeypatch.setattr("seamark._storage.disk.disk_storage.gather", lambda own, _: [own, (3, "full"), (4, "full")])
    monkeypatch.setattr(streams, "write_back", lambda *_: beside.update({step: directory.steps((0,))}))
    disk = DiskStorage(directory, Call(), parts, None)
    for step in range(1, 7):
        disk.begin_copy(step, lambda: STATE, parts)
        wait_for_writes()
    assert beside == {1: set(), 2: {1}, 3: {2}, 4: {2}, 5: {2}, 6: {5}}


def test_a_write_waits_for_all_but_its_last_pieces(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(streams, "write_back", lambda _, size: sizes.append(size))
    Directory(str(tmp_path)).write((), 1, STATE, None)
    assert sizes == [0, *range(0, 9 * 4096, 4096)]
    seamark.checkpoints.verify(tmp_path / "step_00000001.pt")


@pytest.mark.parametrize(("number", "saved"), [(errno.EIO, set()), (errno.ENOSYS, {1})])
def test_a_piece_that_the_disk_has_lost_fails_the_save(number, saved, tmp_path, monkeypatch):
    def fail(*_):
        ctypes.set_errno(number)
        return -1

    monkeypatch.setattr(files, "_libc", SimpleNamespace(sync_file_range=fail))
    error = DiskStorage(directory := Directory(str(tmp_path)), Call(), [()], None).write(1, STATE)
    assert (directory.steps(()), os.strerror(number) in error) == (saved, not saved)


def test_a_cancelled_write_leaves_no_file_and_no_warning(tmp_path, monkeypatch, caplog):
    def until_cancelled(*_):
        has_begun.set()
        while not directory.streaming.is_cancelled:
            os.sched_yield()

    directory, has_begun = Directory(str(tmp_path)), threading.Event()
    disk = DiskStorage(directory, Call(), [()], None)
    with monkeypatch.context() as patch:
        patch.setattr(streams, "write_back", until_cancelled)
        disk.begin_copy(1, lambda: STATE, [()])
        has_begun.wait()
        disk.cancel()
    assert (list(tmp_path.rglob("step_*")), caplog.text) == ([], "")
    assert disk.write(2, STATE) == ""


@pytest.mark.parametrize("can_map", [True, False])
def test_a_part_is_mapped_if_possible_and_its_file_never_changes(can_map, tmp_path, monkeypatch):
    if not can_map:
        monkeypatch.setattr(torch.UntypedStorage, "from_file", None)
    (directory := Directory(str(tmp_path))).write((), 1, STATE, None)
    changed = directory.read((), 1)["weights"].add_(1)
    assert (str(tmp_path) in Path("/proc/self/maps").read_text()) == can_map
    assert directory.read((), 1)["weights"].equal(changed - 1)


def test_copies_can_be_turned_off(monkeypatch):
    assert [mirror.Mirror(peers).is_on for peers in ([1], [])] == [True, False]
    monkeypatch.setenv("SEAMARK_MIRROR_EVERY", "never")
    assert not mirror.Mirror([1]).is_on


@pytest.mark.parametrize("receivers", [(1, 2, 0), (2, 2, 0)])
def test_snapshots_and_parcels_of_different_sizes_arrive_and_then_the_ranks_rest(receivers, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("SEAMARK_MIRROR_EVERY", "3600")
    store, version = dist.HashStore(), Version(1, "", 3)
    parcels = [b"", b"log" * 5000, b"list"]
    data = [torch.randint(256, (size,), dtype=torch.uint8) for size in (50_000, 8192, 0)]

    def as_rank(rank):
        copies, memory, size = mirror.Mirror([1]), HostMemory.private(), len(data[rank])
        copies._group = dist.ProcessGroupGloo(store, rank, 3, timedelta(seconds=30))
        own = Slots(memory, rank).take(size, (), 2)
        own.data(0, size).copy_(data[rank])
        own.publish(Description(version, rank, (), {}, size, size))
        senders = {sender: Slots(memory, sender) for sender in range(3) if receivers[sender] == rank}
        assert not copies.is_resting
        kept = []
        outputs = SimpleNamespace(pack=lambda step: parcels[rank], keep=kept.append, packing_seconds=0.0)
        assert copies.exchange(own, receivers[rank], senders, (), lambda: False, outputs)
        assert sorted(kept) == sorted(filter(None, (parcels[sender] for sender in senders)))
        for sender, slots in senders.items():
            assert slots.having(version).data(0, len(data[sender])).equal(data[sender])
        return copies

    with ThreadPoolExecutor(3) as pool:
        for copies in list(pool.map(as_rank, range(3))):
            assert copies.is_resting
            copies.awaited = version
            assert not copies.is_resting


def test_a_copy_is_given_up_when_training_waits_for_a_later_one(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store, size = dist.HashStore(), 50_000

    def as_rank(rank):
        copies, memory, kept = mirror.Mirror([1]), HostMemory.private(), []
        copies._group = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=30))
        copies.awaited = Version(2, "", 2) if rank == 0 else None
        own = Slots(memory, rank).take(size, (), 2)
        outputs = SimpleNamespace(pack=lambda step: b"%d" % step, keep=kept.append, packing_seconds=0.0)
        results = []
        for step in (1, 2):
            own.publish(Description(Version(step, "", 2), rank, (), {}, size, size))
            slots = Slots(memory, 1 - rank)
            results.append(copies.exchange(own, 1 - rank, {1 - rank: slots}, (), bool, outputs))
            assert slots.count([own.version]) == results[-1]
        return results, kept

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(as_rank, range(2))) == [([True, True], [b"1", b"2"]), ([False, True], [b"2"])]


def test_a_save_computes_no_sha256_and_the_public_functions_still_give_it(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(hashlib, "sha256")
        patch.delattr(hashlib, "file_digest")
        Directory(str(tmp_path)).write((), 1, STATE, None)
    found = seamark.checkpoints.latest(tmp_path)
    data = found.path.read_bytes()
    assert found.sha256 == hashlib.sha256(data).hexdigest()
    assert torch.load(found.path)["weights"].equal(STATE["weights"])
    found.path.write_bytes(data[:9000] + bytes([data[9000] ^ 1]) + data[9001:])
    with pytest.raises(seamark.checkpoints.CheckpointError, match="its checksum differs"):
        seamark.checkpoints.verify(found.path)
