"""What ``seamark run`` finds in a checkpoint directory before the script starts, and what it says about it."""

import fcntl
import os
import subprocess
import sys

import pytest

from seamark._auto.record import directory, finished, names
from seamark._auto.record.events import RunRecord, TrainingStarted
from seamark._auto.record.parent import find_parent
from seamark._base.exceptions import RestartAbort
from seamarkd.cli.run.earlier_states import StoppedRun, lines_about, read_directory
from support.coordinator_bench import spec

ARGV = ["/code/train.py", "--lr", "1"]
ENV = {"SEAMARK_AUTO_RESUME": "seed"}


def save(place, step):
    place.mkdir(parents=True, exist_ok=True)
    for ending in ("pt", "done"):
        (place / f"step_{step:08d}.{ending}").touch()


def stopped_run(parent, argv=ARGV, state=""):
    """Leaves a run with the steps 5 and 12, and returns the directory of these."""
    run = parent / names.identity_of(argv, {})
    save(place := parent / state if state else run / "loop-1", 5)
    save(place, 12)
    run.mkdir(exist_ok=True)
    record = RunRecord({".": str(parent)}, os.path.basename(argv[0]))
    record.places.append(str(run))
    record.add(TrainingStarted(0, ("" if state else "train.py:3", 0), record.portable(str(place))))
    return place


def read(cwd, *, env=ENV, has_same_disks=True, **changes):
    return read_directory(spec(argv=ARGV, cwd=str(cwd), env=env, **changes), has_same_disks=has_same_disks)


@pytest.mark.parametrize("state", ["", "out/_seamark"])
def test_the_newest_step_of_a_loop_or_a_trainer_is_found(tmp_path, state):
    place = stopped_run(tmp_path, state=state)
    assert read(tmp_path) == ({str(place): 12}, None)


def test_a_new_run_has_no_state_unless_its_nodes_may_have_other_disks(tmp_path):
    assert read(tmp_path, checkpoint_dir=str(tmp_path / "new")).states == {}
    assert read(tmp_path, has_same_disks=False).states is None


def test_a_finished_run_is_not_continued(tmp_path):
    finished.mark(str(stopped_run(tmp_path).parent))
    finished.mark(str(stopped_run(tmp_path, [ARGV[0]]).parent))
    assert read(tmp_path) == ({}, None)


@pytest.mark.parametrize("fault", ["damaged record", "no record", "no directory", "part of a step", "from scratch"])
def test_what_only_the_ranks_can_tell_is_not_known(tmp_path, fault):
    place = stopped_run(tmp_path)
    (record,) = place.parent.glob("record-*")
    if fault == "damaged record":
        record.write_text("[1,{}]\n")
    elif fault == "no record":
        record.unlink()
    elif fault == "no directory":
        place.rename(tmp_path / "away")
        place.symlink_to(place)
    elif fault == "part of a step":
        for file in place.iterdir():
            file.unlink()
        (place / f"snapshot_00000020_{'a' * 16}").mkdir()
    env = ENV | {"SEAMARK_FROM_SCRATCH": "1"} if fault == "from scratch" else ENV
    assert read(tmp_path, env=env).states is None


def test_a_step_counts_only_with_all_shards(tmp_path):
    for shard, step in (("shard-0", 5), ("shard-1", 5), ("shard-0", 9)):
        save(tmp_path / shard, step)
    assert read(tmp_path, env={}, checkpoint_dir=str(tmp_path)).states == {str(tmp_path): 5}


def test_the_folders_of_a_script_are_not_guessed(tmp_path):
    save(tmp_path / "fold-1", 5)
    assert read(tmp_path, env={}, checkpoint_dir=str(tmp_path)).states is None


def test_a_run_of_a_running_job_is_neither_claimed_nor_named(tmp_path):
    run = stopped_run(tmp_path).parent
    with (run / directory.LOCK).open("w+") as lock:
        # Unlike the lock of a rank, this kind is seen by its own process.
        fcntl.fcntl(lock, fcntl.F_OFD_SETLK, directory.FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 77, 1, 0))
        assert read(tmp_path) == (None, None)
        assert not [*directory.unused_states(f"{tmp_path}/_seamark-0", ["train.py"], {".": str(tmp_path)})]
    assert read(tmp_path).states


def test_a_new_run_has_the_step_of_its_parent(tmp_path):
    place = stopped_run(tmp_path, [ARGV[0]])
    assert read(tmp_path, env=ENV | {"SEAMARK_RESUME_FROM": str(place.parent)}) == ({str(place): 12}, None)


def test_only_a_stopped_run_of_the_same_script_is_named(tmp_path):
    stopped_run(tmp_path, ["/code/other.py"])
    assert read(tmp_path) == ({}, None)
    run = stopped_run(tmp_path, [ARGV[0]]).parent
    assert read(tmp_path) == ({}, StoppedRun(str(run), 12, None, []))


def test_a_trainer_may_resume_the_state_of_other_arguments(tmp_path):
    stopped_run(tmp_path, [ARGV[0]], "out/_seamark")
    states, stopped = read(tmp_path)
    assert states is None
    assert "unless its trainer has the same output directory" in next(lines_about(stopped, ["seamark", "run"], ARGV))


@pytest.mark.parametrize(
    ("before", "now", "difference"),
    [
        (["--lr", "1", "-v"], ["--lr", "2", "-v"], "--lr 1 before, --lr 2 now"),
        ([], ["--note", "a\nb"], r"--note $'a\nb' is new"),
        (["--fast"], [], "--fast is gone"),
    ],
)
def test_the_lines_have_the_difference_and_both_commands(before, now, difference):
    command = ["seamark", "run", "--from-scratch", "--auto-resume", "t.py", *now]
    note, original, from_it = lines_about(StoppedRun("/r", 12, before, []), command, ["/t.py", *now])
    assert f"({difference})" in note
    assert original.endswith(" ".join([": seamark run --auto-resume t.py", *before]))
    assert ": seamark run --resume-from /r --auto-resume t.py" in from_it


def test_a_secret_is_not_printed():
    argv = ["/t.py", "--wandb-key", "s3cret"]
    assert "s3cret" not in " ".join(lines_about(StoppedRun("/r", 12, [], []), ["seamark", "run", *argv], argv))


@pytest.mark.parametrize("name", [f"step_00000012_{'a' * 16}", "step_00000012.pt", "shard-0/step_00000012.pt"])
def test_a_step_as_the_parent_is_refused_with_the_options_to_write(tmp_path, monkeypatch, name):
    place = stopped_run(tmp_path)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RestartAbort) as refusal:
        find_parent(f"{place}/{name}", None, "_seamark-0", RunRecord({}))
    assert refusal.value.reason.endswith(f"write --resume-from {place.parent.name} --resume-step 12")


def test_reading_needs_no_torch():
    code = "import sys, seamarkd.cli.run.earlier_states; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
