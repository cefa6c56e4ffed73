"""The one suite for all places of checkpoints. A test file makes a subclass, and has the fixture ``location``."""

import secrets
from types import SimpleNamespace

import pytest
import torch

from seamark._base.exceptions import RestartAbort
from seamark._checkpoint_files.marks import CheckpointError
from seamark._engine.pruning import keep_only
from seamark._objects.archive import Archive
from seamark._state.schema import VERSION, Position, entries
from seamark._storage.catalog import steps_in, trainings_in
from seamark._storage.disk.disk_storage import DiskStorage
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.rollback import drop_later
from seamark._storage.step_contents import StepContents
from support.one_rank import Call


def state_at(step, size=5_000):
    weights = {
        "w": torch.arange(3.0 * size).view(3, -1).T + step,
        "empty": torch.empty(0, 2),
        "odd": torch.ones(3).bool(),
    }
    return {"model": weights, "totals": {"losses": [0.5, step], "pair": ("é", None), 7: b"\0"}}


def new_job(location, *steps, kept=3):
    """The storage of a job that has saved these steps."""
    (directory := open_directory(location, kept)).lock(secrets.token_hex(4), is_checked=False, is_new=True)
    storage = DiskStorage(directory, Call(), [()], None)
    # It divides only a large state.
    storage.destination = storage.destination._replace(wants_plain=False)
    for step in steps:
        assert storage.write(step, state_at(step)) == ""
    return storage


def steps(location):
    return [saved.step for saved in steps_in(location) if saved.is_complete]


def cut_off(location, step):
    store = (directory := open_directory(location)).store
    uploads = (f"chunks/{each}/000000" for each in Archive(store).published() if each.step == step)
    shares = [f"{name}/rank-0.share" for name in store.listing().folders if name.startswith(f"step_{step:08d}_")]
    key = next(uploads) if directory.has_manifests else next(iter(shares), f"step_{step:08d}.pt")
    store.put(key, store.get(key)[:-100])


class Suite:
    @pytest.fixture(autouse=True, params=["plain", "divided", "as of many ranks"])
    def _format(self, request, monkeypatch):
        if request.param == "as of many ranks":
            monkeypatch.setattr("seamark._objects.archive.FEW_PARTS", 0)
            monkeypatch.setattr("seamark._storage.disk.object_directory.FEW_PARTS", 0)
        if request.param != "plain":
            monkeypatch.setattr("seamark._storage.memory.packing.LARGE_STATE", 0)

    def test_a_later_job_reads_the_newest_step(self, location):
        storage, state = new_job(location), state_at(10, 1_200_000)
        assert storage.read(dict) is None
        assert storage.write(9, state_at(9)) == storage.write(10, state) == ""
        found = new_job(location).read(dict)
        assert (found.step, found.state["totals"]) == (10, state["totals"])
        torch.testing.assert_close(found.state["model"], state["model"], rtol=0, atol=0)

    def test_old_steps_go_but_not_pinned_ones_or_other_files(self, location, monkeypatch):
        monkeypatch.setenv("SEAMARK_KEEP_HOURS", "1")
        (store := open_directory(location).store).put("chunks/notes.txt", b"mine")
        new_job(location, 1, 2, 3, 4, 5, kept=2)
        assert (steps(location), store.get("chunks/notes.txt")) == ([1, 4, 5], b"mine")

    @pytest.mark.parametrize("kept", [1, 2])
    def test_the_last_step_with_files_stays_until_a_later_one_has_them(self, location, kept):
        def job(*saves):
            storage = new_job(location, kept=kept)
            storage.outputs = SimpleNamespace(send=lambda step, *_, **__: "refused" * (3 <= step <= 7))
            for step in saves:
                assert bool(storage.write(step, state_at(step))) == (3 <= step <= 7)
            return steps(location)

        assert job(1, 2, 3, 4, 5)[0] == 2
        found = job(6, 7)
        assert found[0] == 2
        assert 4 not in found
        assert job(8, 9) in ([8, 9], [9])
        assert not open_directory(location).pinned()

    def test_a_step_that_is_cut_off_is_named_and_passed_over(self, location, caplog):
        new_job(location, 1, 2)
        first, second = steps_in(location)
        cut_off(location, 2)
        assert new_job(location).read(dict).step == 1
        assert "step_00000002" in caplog.text or "a file of step 2 in" in caplog.text
        StepContents(first).verify()
        with pytest.raises(CheckpointError):
            StepContents(second).verify()

    def test_a_state_without_a_version_is_upgraded(self, location):
        position = (1, 3, 10, {"index": 9}, None)
        assert new_job(location).write(1, state_at(1) | entries(flags={}, own_positions=[position])) == ""
        (saved,) = steps_in(location)
        for state in (new_job(location).read(dict).state, *StepContents(saved).states):
            assert state[" version"] == VERSION
            assert Position(*state[" own positions"][0]).states == {3: {"index": 9}}

    def test_a_state_of_a_later_version_is_refused_and_kept(self, location):
        assert new_job(location, 1).write(2, state_at(2) | entries(version=VERSION + 1)) == ""
        refusal = f"it has version {VERSION + 1}, .* Upgrade Seamark"
        with pytest.raises(RestartAbort, match=refusal):
            new_job(location).read(dict)
        with pytest.raises(CheckpointError, match=refusal):
            StepContents(list(steps_in(location))[-1])
        assert steps(location) == [1, 2]

    def test_a_save_that_does_not_end_deletes_nothing(self, location):
        class Refusing:
            def check(self, refusal):
                raise KeyboardInterrupt

        new_job(location, 1)
        with pytest.raises(KeyboardInterrupt):
            open_directory(location, 1).write((), 2, state_at(2), Refusing(), 1)
        assert steps(location) == [1]
        new_job(location, 3, 4, 5)
        # SeaweedFS lists a folder for a while after its last object has gone.
        store = open_directory(location).store
        assert {each.step for each in Archive(store).begun() if store.listing(f"chunks/{each}").objects} <= {3, 4, 5}

    def test_the_parts_of_a_larger_world_go(self, location):
        new_job(location)
        for part in (parts := [(0,), (1,)]):
            assert not steps(location)
            open_directory(location).write(part, 1, state_at(1) | {" parts": parts, " attempt": "a"}, None)
        assert steps(location) == [1]
        new_job(location, 2, 3, 4, kept=2)
        assert {file.step for file in open_directory(location).files()} == {3, 4}

    def test_a_run_goes_back_to_the_last_checkpoint_with_files(self, location):
        storage = new_job(location, 1, 2, 3)
        assert storage.read_earlier(dict, range(3)).step == 2
        storage.confirm_rollback(2)
        assert steps(location) == [1, 2]

    def test_a_run_goes_back_once(self, location):
        def going_to(step):
            (storage := new_job(location)).wanted_step = step
            return storage

        new_job(location, 1, 2, 3)
        with pytest.raises(RestartAbort, match="steps 3, 2"):
            going_to(7).read(dict)
        storage = going_to(1)
        assert (storage.read(dict).step, steps(location)) == (1, [1, 2, 3])
        storage.confirm_rollback(1)
        assert (storage.write(2, state_at(20)), steps(location)) == ("", [1, 2])
        assert going_to(1).read(dict).state["totals"]["losses"] == [0.5, 20]

    @pytest.mark.parametrize(("keeps_all", "kept"), [(True, [2, 3]), (False, [2])])
    def test_going_back_keeps_the_requested_and_the_pinned_later_steps(self, location, keeps_all, kept):
        new_job(location, 1, 2, 3)
        open_directory(location).store.put("step_00000002.keep")
        drop_later(open_directory(location), 1, keeps_all=keeps_all)
        assert (steps(location), open_directory(location).pinned()) == ([1], set())
        new_job(location, 2, 3, 4, 5, 6, kept=1)
        keep_only(location, [6])
        (abandoned,) = set(trainings_in(location)) - {location}
        assert (steps(location), steps(abandoned), open_directory(abandoned).pinned()) == ([6], kept, {2})
        assert new_job(abandoned).read(dict).state["totals"] == state_at(kept[-1])["totals"]
