"""Checkpoints in which each rank writes a share, in a directory that also has other files."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess

import pytest
import torch

from seamark._base.exceptions import RestartAbort
from seamark._checkpoint_files.streams import Streaming
from seamark._state.layout import SMALL, layout_of
from seamark._state.schema import VERSION, entries
from seamark._storage.catalog import steps_in
from seamark._storage.disk import shares, snapshot_files
from seamark._storage.inbox import HostInbox
from seamark._storage.memory import packing
from seamark._storage.memory.description import fingerprints_of
from support.standalone import SEAMARK
from support.state_directories import new_job, state_at, steps


@pytest.fixture(autouse=True)
def _each_state_is_large(monkeypatch):
    monkeypatch.setattr(packing, "LARGE_STATE", 0)


def test_both_formats_rotate_together_and_are_listed_as_regular(tmp_path):
    storage = new_job(str(tmp_path), 1, 2)

    def write(step, *, wants_plain):
        storage.destination = storage.destination._replace(wants_plain=wants_plain)
        storage.write(step, state_at(step))

    write(3, wants_plain=True)
    write(4, wants_plain=False)
    found = [(saved.step, saved.has_shares, saved.is_emergency) for saved in steps_in(str(tmp_path))]
    assert found == [(2, True, False), (3, False, False), (4, True, False)]
    for step in (5, 6, 7):
        write(step, wants_plain=True)
    assert steps(str(tmp_path)) == [5, 6, 7]


def test_the_tidying_of_the_emergency_writer_leaves_them_alone(tmp_path):
    new_job(str(tmp_path), 1, 2)
    snapshot_files.remove_until(tmp_path, 100)
    assert steps(str(tmp_path)) == [1, 2]


def test_rotation_removes_what_a_killed_write_has_left_but_no_file_of_the_user(tmp_path):
    storage = new_job(str(tmp_path), 1, kept=1)
    (first,) = tmp_path.glob("step_00000001_*")
    (first / "notes.txt").write_text("mine")
    (killed := tmp_path / f"step_00000009_{'0' * 16}").mkdir()
    (killed / "rank-0.share.01234567.tmp").write_text("half")
    storage.write(2, state_at(2))
    assert (os.listdir(first), killed.exists(), steps(str(tmp_path))) == (["notes.txt"], False, [2])


def test_a_run_does_not_begin_again_if_its_checkpoints_are_damaged(tmp_path):
    new_job(str(tmp_path), 1, 2)
    for file in tmp_path.glob("step_*/rank-0.share"):
        os.truncate(file, 100)
    with pytest.raises(RestartAbort, match="steps 1, 2, and nothing was deleted"):
        new_job(str(tmp_path)).read(dict)


def test_an_emergency_checkpoint_stays_beside_the_write_of_its_step_that_was_cut_off(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError("the disk is gone")

    new_job(str(tmp_path), 1)
    (regular,) = tmp_path.glob("step_00000001_*")
    shutil.copytree(regular, tmp_path / regular.name.replace("step", "snapshot"))
    os.truncate(regular / "rank-0.share", 100)
    storage = new_job(str(tmp_path))
    assert storage.read(dict).is_emergency
    monkeypatch.setattr(snapshot_files, "write", refuse)
    assert "the disk is gone" in storage.write(2, state_at(2))
    assert new_job(str(tmp_path)).read(dict).step == 1


def test_an_emergency_checkpoint_of_a_later_version_is_not_passed_over(tmp_path):
    new_job(str(tmp_path), 1).write(2, state_at(2) | entries(version=VERSION + 1))
    (regular,) = tmp_path.glob("step_00000002_*")
    regular.rename(tmp_path / regular.name.replace("step", "snapshot"))
    with pytest.raises(RestartAbort, match="a newer release of Seamark has saved the state"):
        new_job(str(tmp_path)).read(dict)
    assert steps(str(tmp_path)) == [1, 2]


def prints(state):
    packed = packing.Packed(state)
    return fingerprints_of(packed.entries(packed.contents(), []))


def test_a_plain_checkpoint_has_an_equal_tensor_of_an_object_that_differs_once():
    table = torch.rand(SMALL)
    states = [{"buffers": {"mean": torch.tensor([float(rank)]), "table": table.clone()}} for rank in range(2)]
    sent = shares.without_writers_tensors(states[1], prints(states[1]), prints(states[0]))
    assert not isinstance(sent["buffers"]["table"], torch.Tensor)
    stored = shares.with_writers_tensors(sent, states[0], prints(states[0]))["buffers"]
    assert (stored["mean"].item(), stored["table"] is states[0]["buffers"]["table"]) == (1.0, True)


@pytest.mark.parametrize(("own", "shares_storage", "repeated"), [(1, True, 0), (1, False, 1), (SMALL, True, 1)])
def test_the_waste_of_a_plain_checkpoint_is_known_before_it_is_written(own, shares_storage, repeated):
    table = torch.rand(SMALL)
    objects = [prints({"buffers": [table, torch.rand(own)]}) for _ in range(2)]
    found = shares.repeated_bytes(layout_of([(), ()], objects), objects, shares_storage=shares_storage)
    assert found == repeated * table.nbytes


@pytest.mark.parametrize(("megabytes", "is_in_memory"), [("100", True), ("10", False)])
def test_a_download_that_exceeds_the_budget_goes_to_the_local_disk(megabytes, is_in_memory, monkeypatch):
    monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", megabytes)
    inbox = HostInbox({"file": 50 << 20}, 50 << 20)
    assert os.readlink(f"/proc/self/fd/{inbox._descriptor}").startswith("/memfd:") == is_in_memory


@pytest.mark.filterwarnings("ignore:.*fork")
def test_an_inbox_is_filled_once_and_held_neither_by_a_descriptor_nor_by_a_forked_process():
    region = HostInbox({"file": 8192}, 8192).region("file")
    assert region.claim(0, 4, waits=False)
    region.writable[:4] = b"data"
    region.release(0, is_filled=True)
    assert not region.claim(0, 4, waits=True)
    data = region.readable
    del region
    assert data[:4] == b"data"
    assert not [name for name in os.listdir("/proc/self/fd") if "inbox" in os.path.realpath(f"/proc/self/fd/{name}")]
    if not (child := os.fork()):
        with open("/proc/self/maps") as maps:
            os._exit("seamark-inbox" in maps.read())
    assert os.waitpid(child, 0)[1] == 0


def test_a_rank_that_may_create_no_file_downloads_into_its_own_memory(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))

    monkeypatch.setattr(os, "ftruncate", refuse)
    region = HostInbox({"file": 8192}, 8192).region("file")
    assert region.claim(0, 4, waits=False)
    region.writable[:4] = b"data"
    assert region.readable[:4] == b"data"


def test_verifying_fails_if_no_checkpoint_is_complete(tmp_path):
    new_job(str(tmp_path), 1, 2)
    for file in tmp_path.glob("step_*/rank-0.share"):
        state = snapshot_files.description_in(file)
        data = file.read_bytes()[: state.size]
        file.unlink()
        state.version = state.version._replace(ranks=2)
        snapshot_files.write(file.parent, state, [data], Streaming())
    done = subprocess.run(
        [*SEAMARK, "checkpoints", "list", "--verify", tmp_path], capture_output=True, text=True, check=False
    )
    assert (done.returncode, "lacks a part" in done.stderr) == (1, True)
