"""The last save of a job, from the memory of one rank, and from those of several hosts."""

from __future__ import annotations

import math
import os
import shutil
import subprocess
import sys

import pytest
import torch

import seamark
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._state.checksums import content_of
from seamark._storage import last_save
from seamark._storage.disk import disk_storage, snapshot_files
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.reader import has_saved_state, newest_step
from seamark._storage.memory.copying import Copy
from seamark._storage.memory.description import Description, is_complete
from seamark._storage.memory.packing import Arrangement, Packed
from seamark._storage.memory.retention import Version
from seamark._storage.memory.sharing import RankHost, roles_of
from seamark._storage.memory.slots import Slots
from seamark._storage.save_order import SaveNotes
from seamark._worker.host.host_memory import HostMemory
from support.one_rank import end_job, new_process
from support.standalone import wait_for


@pytest.fixture
def train(memory, tmp_path):
    """Returns the first step and the weights. Before step 20, the loop ends without a save."""

    def run(until=20, directory=tmp_path, bad=None, in_step=lambda step: None):
        new_process()
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 2)
        optimizer = torch.optim.Adam(model.parameters())
        state = directory and seamark.track(directory, model=model, optimizer=optimizer)
        first = state and state.step
        for step in state.steps(20) if state else range(20):
            if state:
                state._run.snapshots.last_vote()
            in_step(step)
            if step == until:
                break
            (model(torch.randn(3)).sum() * (math.nan if step == bad else 1)).backward()
            optimizer.step()
            optimizer.zero_grad()
        return first, model.weight.tolist()

    return run


def saved(directory):
    return sorted(snapshot_files.folders_in(directory).values())


def test_each_run_goes_on_from_the_last_snapshot_and_a_checkpoint_replaces_these(train, tmp_path):
    for first, until in [(0, 3), (3, 3), (3, 5), (5, 9)]:
        assert (train(until)[0], end_job()) == (first, True)
    assert saved(tmp_path) == [5, 9]
    (notes := min(tmp_path.glob("snapshot_*")) / "notes.txt").write_text("mine")
    assert (train(), end_job()) == ((9, train(directory=None)[1]), True)
    assert list(tmp_path.glob("snapshot_*/*")) == [notes]


def test_a_bad_step_is_not_saved(train):
    with pytest.raises(BadStep):
        train(bad=6)
    end_job()
    assert train() == (6, train(directory=None)[1])


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: b"", lambda data: bytes(8) + data[8:]])
def test_a_damaged_file_is_named_and_gives_way_to_the_one_before(damage, train, tmp_path, caplog):
    for until in (3, 5):
        train(until), end_job()
    file = max(tmp_path.glob("snapshot_*/*"))
    file.write_bytes(damage(file.read_bytes()))
    assert train() == (3, train(directory=None)[1])
    assert "has only parts of step 5, so training starts at step 3" in caplog.text


def test_a_missing_file_is_not_blamed_on_other_hosts(train, tmp_path, caplog):
    for until in (3, 5):
        train(until), end_job()
    max(tmp_path.glob("snapshot_*/*")).unlink()
    assert train()[0] == 3
    assert "The other parts are missing or damaged" in caplog.text
    assert "hosts" not in " ".join(caplog.messages).replace(str(tmp_path), "")


def test_a_directory_that_another_job_has_taken_is_left_alone(train, tmp_path, caplog):
    train(3)
    (tmp_path / ".seamark-unfinished/job").write_text("other")
    assert (end_job(), saved(tmp_path)) == (False, [])
    assert "the job other has used it since" in caplog.text


def test_a_directory_that_was_removed_does_not_come_back(train, tmp_path, caplog):
    train(3, directory := tmp_path / "saved")
    shutil.rmtree(directory)
    assert (end_job(), directory.exists()) == (False, False)
    assert "it does not exist any more" in caplog.text


def test_a_snapshot_that_was_cut_off_is_no_state(train, tmp_path):
    train(3), end_job()
    directory = Directory(str(tmp_path))
    assert (has_saved_state(directory), newest_step(directory)) == (True, 3)
    next(tmp_path.glob("snapshot_*/*")).unlink()
    assert (has_saved_state(directory), newest_step(directory)) == (False, None)


def test_no_rank_overwrites_a_slot_while_it_is_saved(train, memory):
    area, seen = memory.within("0").area("snapshot 0 0"), []
    hold = area.held()

    def in_step(step):
        if step == 3:
            hold.__enter__()
        if step >= 3:
            seen.append(area.map(4096)[:])

    train(8, in_step=in_step)
    hold.__exit__(None, None, None)
    assert len(set(seen)) == 1


def test_the_program_saves_before_the_ranks_have_ended_and_needs_no_torch(train, tmp_path):
    train(4)
    command = [sys.executable, "-X", "importtime", "-m", "seamark._storage.last_save"]
    memory = [int(os.environ["SEAMARK_MEMORY_FD"])]
    with subprocess.Popen(command, pass_fds=memory, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as writer:
        wait_for("the file", lambda: list(tmp_path.glob("snapshot_00000004_*/rank-0.share")))
        writer.terminate()
        assert b" torch\n" not in writer.communicate()[1]
    assert writer.returncode == 0


@pytest.mark.parametrize(("share", "warns"), [(1 << 20, False), (1 << 50, True)])
def test_a_disk_that_is_too_slow_for_the_state_is_named(share, warns, train, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(disk_storage, "PROBE_BYTES", 1 << 20)
    monkeypatch.setattr("seamark._storage.memory.memory_storage.MemoryStorage.share", share)
    train()
    assert ("has 30 s to save: raise SEAMARK_SAVE_TIMEOUT" in caplog.text) == warns
    assert not list(tmp_path.glob("*/probe*"))


class ThreeHosts:
    """Each has one replica of a model, a tensor of its own, and a copy from the host before it."""

    MODEL_BYTES = 60 * 20_000

    def __init__(self, directory):
        self.directory, self.memories = directory, [HostMemory.private() for _ in range(3)]

    def snapshot(self, step, *, known_on=(0, 1, 2), is_mirrored=False):
        model, version = list(torch.randn(60, 5_000)), Version(step, "0" * 16, 3)
        states = [Packed({"model": model, "own": torch.randn(3)}) for _ in range(3)]
        checksums = [{key: content_of(own.tensors[number]) for key, number in own.keys().items()} for own in states]
        for rank, packed in enumerate(states):
            places = Arrangement(
                packed, roles_of(checksums, [RankHost(name, name) for name in "abc"])[rank], frozenset(), ()
            )
            targets = [(rank, places.size, places.share), ((rank + 1) % 3, places.mirrored, None)]
            for host, size, share in targets[: 1 + is_mirrored]:
                slot = Slots(self.memories[host].within("0"), rank).take(places.size, [version._replace(step=1)], 5)
                entries = packed.entries(Copy(packed.tensors, places, slot).finish().contents, places.offsets)
                slot.publish(Description(version, rank, (), entries, size, places.mirrored, share))
        for rank in known_on:
            notes = SaveNotes(self.memories[rank].within("0"), rank)
            notes.order(str(self.directory), str(self.directory), "job")
            notes.good({version._replace(step=1), version})

    def complete_after_saves_on(self, *hosts):
        for have_ended in (False, True):
            assert all(last_save.save_all(self.memories[host], ranks_have_ended=have_ended) for host in hosts)
        files = {
            step: snapshot_files.files_in(folder) for folder, step in snapshot_files.folders_in(self.directory).items()
        }
        return [step for step in files if is_complete(list(map(snapshot_files.description_in, files[step])))]


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(last_save, "PATIENCE", 0.0)
    made = ThreeHosts(tmp_path)
    made.snapshot(1, is_mirrored=True)
    return made


def test_equal_replicas_share_the_work(hosts, tmp_path):
    assert hosts.complete_after_saves_on(0, 1, 2) == [1]
    shares = [file.stat().st_size / hosts.MODEL_BYTES for file in tmp_path.glob("snapshot_*/*")]
    assert (len(shares), sum(shares), max(shares) < 0.5) == (3, pytest.approx(1, abs=0.02), True)


@pytest.mark.parametrize(("known_on", "newest"), [((), 1), ((2,), 2)])
def test_a_step_is_saved_if_any_host_knows_that_it_is_good(hosts, known_on, newest):
    hosts.snapshot(2, known_on=known_on)
    assert max(hosts.complete_after_saves_on(0, 1, 2)) == newest


def test_without_one_host_the_others_save_the_step_of_which_they_have_a_copy(hosts):
    hosts.snapshot(2)
    assert hosts.complete_after_saves_on(0, 2) == [1]


@pytest.mark.parametrize(
    ("finished_at", "are_stopping", "until"), [(40, False, 42), (101, False, 103), (104, False, 105), (40, True, 105)]
)
def test_the_writer_waits_briefly_and_only_for_ranks_that_make_steps_or_stop(finished_at, are_stopping, until):
    assert last_save.stop_waiting_at(100, finished_at, are_stopping=are_stopping) == until
