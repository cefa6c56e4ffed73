"""What is sent for a run's outputs, and what another machine gets back."""

import os
import shutil
import time

import pytest
from msgspec.structs import replace

from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import Aside
from seamark._auto.record.events import Marked
from seamark._auto.sync import choice, disks, from_parent, lists, unpacking
from seamark._auto.sync.ledger import Mark, training_periods
from seamark._auto.sync.lists import CHUNK_BYTES, ListName, OutputEntry, Shelf
from seamark._objects.store import StoreError
from seamarkd.cli import stored_runs


def test_a_new_machine_gets_contents_modes_times_links_and_empty_directories(machine, told):
    first = machine("a")
    first.make("out")
    first.write("out/checkpoint-1/model.bin", os.urandom(CHUNK_BYTES + 1)).chmod(0o640)
    first.write(os.fsdecode(b"odd \xff\nname"), b"")
    (first.home / "out/samples").mkdir()
    (first.home / "out/last").symlink_to(first.home / "out/checkpoint-1")
    assert first.checkpoint(1) == []
    second = machine("b").resume(1)
    assert (second.files(), told) == (first.files(), [])
    for name in ("out/checkpoint-1/model.bin", "out/checkpoint-1", "out/samples"):
        before, after = (first.home / name).stat(), (second.home / name).stat()
        assert (after.st_mode, after.st_mtime_ns) == (before.st_mode, before.st_mtime_ns)
    assert os.readlink(second.home / "out/last") == "checkpoint-1"


def test_only_what_has_changed_is_sent_even_by_the_next_machine(machine, sent):
    first = machine("a")
    first.write("train.log", os.urandom(2 * CHUNK_BYTES + 10))
    first.write("same.bin")
    first.checkpoint(1)
    second = machine("b").resume(1)
    with (second.home / "train.log").open("ab") as log:
        log.write(b"line\n")
    sent.clear()
    second.checkpoint(2)
    second.checkpoint(3)
    assert [size for key, size in sent if key.startswith("data/")] == [15]


def test_a_removed_output_does_not_come_back_and_its_chunks_are_deleted(machine):
    first = machine("a")
    old = first.write("old.pt", b"old")
    first.checkpoint(1)
    old.unlink()
    first.write("new.pt", b"new")
    first.checkpoint(2)
    assert machine("b").resume(2).files() == {"new.pt": b"new"}
    first.checkpoint(3)
    assert lists.digest_of(b"old") in Shelf(str(first.run), 0).chunks()
    first.drop_state(1)
    first.checkpoint(4)
    assert lists.digest_of(b"old") not in Shelf(str(first.run), 0).chunks()


def test_a_list_whose_checkpoint_was_not_completed_is_not_used(machine, told):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    first.write("best.pt", b"2")
    first.sender.send(first.order, 2)
    assert (machine("b").resume(1).files(), told) == ({"best.pt": b"1"}, [])


def test_a_log_comes_back_at_the_size_that_the_state_names(machine, told):
    first = machine("a")
    first.write("a.csv", b"1\n2\n3\n")
    first.checkpoint(2)
    second = machine("b")
    second.resume(2, {f"{second.home}/a.csv": 4})
    assert (second.files(), told) == ({"a.csv": b"1\n2\n"}, [])


def test_a_file_that_changes_while_it_is_sent_is_read_again(machine, sent, told):
    first = machine("a")
    path, versions = first.write("model.pt", b"1" * (CHUNK_BYTES + 1)), [b"2" * (CHUNK_BYTES + 1)]
    sent.then = lambda key: versions and path.write_bytes(versions.pop())
    first.checkpoint(1)
    assert (machine("b").resume(1).files(), told) == ({"model.pt": b"2" * (CHUNK_BYTES + 1)}, [])


def begin_rotated_log(host):
    host.make("out")
    host.append("out/a.txt", b"first\n")
    host.record.add(Marked("./out/a.txt", "table"))


def rotate(host):
    """Shifts the parts of the log, and begins it with a line that none of them has."""
    parts = sorted(host.home.glob("out/a.txt*"))
    for number, part in reversed(list(enumerate(parts, 1))):
        part.rename(host.home / f"out/a.txt.{number}")
    host.append("out/a.txt", b"%d\n" % len(parts))


@pytest.mark.parametrize("copies", [0, 2])
def test_a_log_that_is_rotated_while_it_is_sent_has_each_line_once(machine, sent, told, copies):
    first = machine("a")
    begin_rotated_log(first)
    for _ in range(copies):
        rotate(first)
    sent.then = lambda key: len(sent) == 1 and rotate(first)
    first.checkpoint(1)
    assert len(first.files()) == copies + 2
    assert (machine("b").resume(1).files(), told) == (first.files(), [])


def test_a_new_machine_passes_over_a_checkpoint_whose_log_was_rotated_at_each_look(machine, sent):
    first = machine("a")
    begin_rotated_log(first)
    first.checkpoint(1)
    rotate(first)
    sent.then = lambda key: rotate(first)
    with pytest.raises(StoreError, match=r"a\.txt\.1"):
        first.checkpoint(2)
    first.save_state(2)
    second = machine("b")
    assert (second.arrive(), second.files()) == (1, {"out/a.txt": b"first\n"})


def test_a_new_machine_passes_over_a_checkpoint_with_a_part_of_a_file(machine, told):
    first = machine("a")
    first.make("out")
    first.write("out/best.pt", b"1")
    first.checkpoint(1)
    with first.drop("out/clip.mp4", b"half").open("ab"):
        first.checkpoint(2)
    second = machine("b")
    assert (second.arrive(), second.files()) == (1, {"out/best.pt": b"1"})
    assert [text.startswith("step 2 is not used") and text.endswith("clip.mp4") for text in told] == [True]


def test_the_disk_that_stayed_resumes_although_a_file_was_open_and_then_sends_it_as_closed(machine, told):
    first = machine("a")
    first.make("out")
    first.write("out/best.pt")
    with first.drop("out/clip.mp4").open("ab"):
        first.checkpoint(1)
    machine("a").resume(1).checkpoint(2)
    assert (machine("b").resume(2).files(), told) == (first.files(), [])


@pytest.mark.parametrize("name", ["last.pt", "monitor.log", "gpu.csv", "mlflow.db", "mlflow.db-wal"])
def test_a_file_that_the_resume_writes_again_or_continues_may_have_been_open(machine, told, name):
    first = machine("a")
    first.make("out")
    first.write("out/last.pt")
    with first.drop(f"out/{name}").open("ab"):
        first.checkpoint(1)
    assert (machine("b").resume(1).files(), told) == (first.files(), [])


def test_a_state_without_files_counts_only_on_the_machine_that_has_computed_it(machine, told):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    first.write("best.pt", b"2")
    first.write("late.pt", b"late")
    first.save_state(2)
    # The second job on the new machine must not take the files that the first has restored for the run's last ones.
    for _ in range(2):
        new = machine("b")
        assert (new.arrive(), new.files()) == (1, {"best.pt": b"1"})
    with pytest.raises(StoreError, match="does not have those of that step"):
        new.checkpoint(2, hurries=True)
    again = machine("a")
    assert again.arrive() is None
    again.checkpoint(3)
    wanted = {"best.pt": b"2", "late.pt": b"late"}
    assert (again.files(), machine("c").resume(3).files(), told) == (wanted, wanted, [])


def test_a_machine_that_returns_can_not_resume_a_state_without_files_from_another(machine):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    first.write("late.pt")
    second = machine("b").resume(1)
    second.write("best.pt", b"2")
    second.save_state(2)
    assert (machine("a").arrive(), machine("b").arrive()) == (1, None)


@pytest.mark.parametrize(
    ("name", "stage", "limit"), [("best.pt", 1, 0), ("data.bin", 0, None), ("a.tmp", 1, None), (".env", 1, None)]
)
def test_a_state_without_any_list_is_lost_only_with_files_that_travel(machine, name, stage, limit):
    first = machine("a", excluded=["*.tmp"])
    first.write(name, stage=stage)
    first.save_state(1)
    assert machine("b", excluded=["*.tmp"]).arrive() == limit


def test_a_step_that_lacks_a_share_supplies_no_file(machine):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    first.write("best.pt", b"2")
    first.sender.send(first.order, 2)
    (folder := first.run / f"loop-1/snapshot_00000002_{16 * '0'}").mkdir()
    (folder / "rank-0.share").write_bytes(b"half")
    new = machine("b")
    assert (new.arrive(), new.files()) == (1, {"best.pt": b"1"})


def test_a_run_that_goes_back_gets_the_files_of_that_step(machine, monkeypatch):
    first = machine("a")
    for step in (1, 2, 3):
        first.write("best.pt", b"%d" % step)
        first.write(f"{step}.pt", b"")
        first.checkpoint(step)
    monkeypatch.setenv("SEAMARK_RESUME_STEP", "2")
    assert machine("b").resume(2).files() == {"best.pt": b"2", "1.pt": b"", "2.pt": b""}
    (first.run / "loop-1/resumed-from-2").touch()
    assert machine("c").resume(3).files()["best.pt"] == b"3"


def test_a_machine_knows_its_own_log_by_a_list_without_a_checkpoint(machine, told):
    first = machine("a")
    first.write("train.log", b"1")
    first.checkpoint(1)
    second = machine("b").resume(1)
    log = str(second.write("train.log", b"12"))
    Appends(second.record).before_write(log, 1, b"2")
    second.sender.send(second.order, 2, hurries=True)
    again = machine("b").resume(1)
    assert (again.files(), told) == ({"train.log": b"12"}, [])
    tails = Appends(again.record)
    tails.adopt(again.tails)
    assert [(each.start, each.size) for each in tails.of(log)] == [(1, 1)]


@pytest.mark.parametrize("has_own_table", [False, True])
def test_a_new_machine_knows_which_rows_of_a_restored_table_are_the_runs(machine, has_own_table):
    first = machine("a")
    first.drop("all.csv", b"0")
    Appends(first.record).before_write(str(first.append("all.csv", b"12")), 1, b"12")
    first.checkpoint(1)
    if has_own_table:
        machine("b").drop("all.csv", b"789")
    assert machine("b").resume(1).tails == ([] if has_own_table else Appends(first.record).export())


def test_a_file_of_the_user_stays_and_the_output_stays_stored(machine, tmp_path, told):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "results.csv").write_bytes(f"rows of {name}\n".encode())
    first = machine("a")
    first.append("results.csv", b"of the run\n")
    first.checkpoint(1)
    for step in (1, 2):
        second = machine("b").resume(step)
        assert second.files() == {
            "results.csv": b"rows of b\n",
            "results.csv.stored-version": b"rows of a\nof the run\n",
        }
        second.checkpoint(step + 1)
    assert [text.endswith("The stored ones are results.csv.stored-version") for text in told] == [True, True]
    assert machine("c").resume(3).files()["results.csv"] == b"rows of a\nof the run\n"


def test_a_machine_that_returns_gets_the_newer_files_and_loses_the_removed_ones(machine, told):
    first = machine("a")
    first.make("old", stage=1)
    for name in ("best.pt", "old/1.pt", "rotated.pt", "edited.pt"):
        first.write(name, b"1")
    first.append("log.txt", b"1\n")
    first.checkpoint(1)
    first.append("log.txt", b"2\n")
    first.drop("edited.pt", b"the user's")
    second = machine("b").resume(1)
    second.write("best.pt", b"2")
    second.append("log.txt", b"2\n3\n")
    shutil.rmtree(second.home / "old")
    for name in ("rotated.pt", "edited.pt"):
        (second.home / name).unlink()
    second.checkpoint(2)
    again = machine("a").resume(2)
    assert (again.files(), told) == ({"best.pt": b"2", "log.txt": b"1\n2\n3\n", "edited.pt": b"the user's"}, [])
    assert not (again.home / "old").exists()


def test_another_version_of_an_output_is_kept_beside_it_and_never_stored(machine, told):
    first = machine("a")
    first.make("out")
    first.write("out/best.pt", b"of the run")
    first.checkpoint(1)
    first.drop("out/best.pt", b"of a later experiment")
    again = machine("a").resume(1)
    assert again.files() == {"out/best.pt": b"of the run", "out/best.pt.other-version": b"of a later experiment"}
    assert [text.endswith("The others are out/best.pt.other-version") for text in told] == [True]
    again.checkpoint(2)
    assert machine("b").resume(2).files() == {"out/best.pt": b"of the run"}


def test_what_a_stopped_job_writes_after_its_checkpoint_is_still_known_to_be_its_own(machine, sent, told):
    first = machine("a")
    path = first.write("history.bin", b"1")
    first.checkpoint(1, hurries=True)
    first.write("history.bin", b"2")
    os.utime(path, ns=(0, path.stat().st_mtime_ns + 1))
    sent.clear()
    first.checkpoint(1, hurries=True)
    assert [key[:4] for key, _ in sent] == ["list"]
    assert (machine("a").resume(1).files(), told) == ({"history.bin": b"2"}, [])
    assert machine("b").resume(1).files() == {"history.bin": b"1"}


def test_a_host_that_replaces_another_in_the_same_job_and_directory_changes_no_file(machine, told):
    first = machine("a", job_checksum=7)
    first.write("last.pt", b"1")
    first.checkpoint(1)
    first.write("last.pt", b"2")
    again = machine("a", job_checksum=7)
    assert (again.resume(5).files(), told) == ({"last.pt": b"2"}, [])


def test_a_stored_journal_goes_beside_the_stored_version_of_its_database(machine):
    first = machine("a")
    first.write("runs.db", b"old")
    first.write("runs.db-wal", b"old journal")
    first.checkpoint(1)
    first.drop("runs.db", b"new")
    first.drop("runs.db-wal", b"new journal")
    assert machine("a").resume(1).files() == {
        "runs.db": b"new",
        "runs.db-wal": b"new journal",
        "runs.db.stored-version": b"old",
        "runs.db.stored-version-wal": b"old journal",
    }


def test_each_missing_file_comes_back_although_another_is_still_there(machine, told):
    first = machine("a")
    first.write("progress.txt")
    first.write("scratch/best.pt", b"best")
    first.checkpoint(1)
    shutil.rmtree(first.home / "scratch")
    again = machine("a").resume(1)
    again.checkpoint(2)
    again.checkpoint(3)
    assert again.files() == machine("b").resume(3).files() == {"progress.txt": b"data", "scratch/best.pt": b"best"}
    assert told == []


def test_an_output_on_a_failing_disk_stays_stored(machine, monkeypatch):
    first = machine("a")
    path = str(first.write("best.pt"))
    first.checkpoint(1)

    def lstat(given, original=os.lstat, **named):
        if str(given) == path:
            raise OSError(116, "Stale file handle")
        return original(given, **named)

    with monkeypatch.context() as patches:
        patches.setattr(os, "lstat", lstat)
        with pytest.raises(StoreError, match=r"can't read \./best\.pt"):
            first.checkpoint(2)
        first.save_state(2)
    new = machine("b")
    assert (new.arrive(), new.files()) == (1, {"best.pt": b"data"})
    assert machine("a").arrive() is None


def test_a_damaged_list_deletes_nothing_and_the_one_before_it_is_used(machine, told):
    first = machine("a")
    first.write("early.pt", b"early")
    first.checkpoint(1)
    first.write("best.pt", b"best")
    first.checkpoint(2)
    shelf = Shelf(str(first.run), 0)
    damaged = first.run / "outputs/host-0" / str(max(shelf.names()))
    damaged.write_bytes(damaged.read_bytes()[:-5])
    assert len(stored_runs.read_run(str(first.run)).damaged_lists) == 1
    second = machine("b")
    assert second.arrive() == 1
    assert second.resume(1).files() == {"early.pt": b"early"}
    assert ["not a valid list" in text for text in told] == [True]
    for step in (3, 4, 5):
        second.checkpoint(step)
    shelf.keep_only_newest()
    assert lists.digest_of(b"best") in shelf.chunks()


def test_hard_links_and_holes_take_no_more_room_on_the_next_machine(machine):
    first = machine("a")
    os.link(first.write("epoch-1.bin", os.urandom(100_000)), first.home / "best.bin")
    first.ledger.write_log.add("wrote", f"{first.home}/best.bin")
    os.truncate(first.write("features.bin", b"x"), 3 * CHUNK_BYTES + 5)
    first.checkpoint(1)
    second = machine("b").resume(1)
    assert second.files() == first.files()
    assert (second.home / "best.bin").samefile(second.home / "epoch-1.bin")
    assert (second.home / "features.bin").stat().st_blocks * 512 < 100_000


def test_the_half_file_of_a_killed_restore_is_removed(machine):
    first = machine("a")
    first.write("best.pt")
    first.checkpoint(1)
    second = machine("b")
    second.drop(f"{unpacking.HALF_FILE}0123", b"da")
    assert second.resume(1).files() == {"best.pt": b"data"}


def test_a_checkpoint_reads_only_the_ends_of_a_long_log(machine, monkeypatch):
    first = machine("a")
    first.append("log.txt", os.urandom(8 * CHUNK_BYTES + 10))
    first.checkpoint(1)
    first.append("log.txt", b"line\n")
    with open("/proc/self/io") as counters:
        before = int(counters.readline().split()[1])
    first.checkpoint(2)
    with open("/proc/self/io") as counters:
        assert int(counters.readline().split()[1]) - before < 3 * CHUNK_BYTES
    assert machine("b").resume(2).files() == first.files()


def test_outputs_stay_under_their_names_behind_a_symlink_of_the_user(machine, tmp_path, told):
    first = machine("a")
    first.make("out")
    first.write("out/best.pt", b"best")
    first.checkpoint(1)
    (first.home / "out").rename(tmp_path / "large")
    (first.home / "out").symlink_to(tmp_path / "large")
    again = machine("a").resume(1)
    again.write("out/last.pt", b"last")
    again.drop("out/plot.png", b"plot")
    again.checkpoint(2)
    wanted = {"out/best.pt": b"best", "out/last.pt": b"last", "out/plot.png": b"plot"}
    assert (machine("b").resume(2).files(), told) == (wanted, [])
    third = machine("c")
    (third.home / "out").symlink_to(tmp_path / "scratch")
    third.arrive()
    third.arrival.before_write(f"{third.home}/out/log.csv")
    assert sorted(os.listdir(tmp_path / "scratch")) == ["best.pt", "last.pt", "plot.png"]


def test_an_output_that_a_restart_has_moved_aside_is_sent_under_its_name(machine):
    first = machine("a")
    path = first.write("samples.gz", b"earlier")
    first.checkpoint(1)
    first.ledger.mark(Mark(1, trains=False, at=time.time()))
    Aside(first.record).remove(str(path), is_waiting=True)
    first.write("samples.gz", b"")
    first.checkpoint(2)
    assert machine("b").resume(2).files() == {"samples.gz": b"earlier"}


def test_a_checkpoint_with_a_damaged_file_supplies_none_and_the_file_is_sent_again(machine, told):
    first = machine("a")
    first.write("b.pt", b"1")
    first.checkpoint(1)
    for name, data in ("a.pt", b"a"), ("b.pt", b"2"), ("c.pt", b"c"):
        first.write(name, data)
    first.checkpoint(2)
    (first.run / "outputs/host-0/data" / lists.digest_of(b"a")).write_bytes(b"x")
    assert stored_runs.damaged_files(stored_runs.read_run(str(first.run)), bool) == ["a.pt"]
    second = machine("b")
    assert (second.arrive(), second.files()) == (1, {"b.pt": b"1"})
    assert [text.endswith("a.pt") for text in told] == [True]
    second.resume(1).write("a.pt", b"a")
    second.checkpoint(3)
    assert machine("c").resume(3).files() == {"a.pt": b"a", "b.pt": b"1"}


def test_no_list_and_no_link_leads_out_of_the_directories(machine, tmp_path, told):
    first, outside = machine("a"), tmp_path / "outside"
    outside.mkdir()
    first.write("x")
    first.checkpoint(1)
    shelf = Shelf(str(first.run), 0)
    outputs = shelf.read(name := shelf.names()[0])
    file, link = outputs.entries.pop("./x"), OutputEntry("link", 0o777, 0, target=str(outside))
    paths = (
        "./../outside/x",
        f"./{outside}/x",
        f"{outside}/x",
        "./users-link/x",
        "./link/x",
        "./.git/hooks/x",
        "./a\0",
    )
    outputs.entries = dict.fromkeys(paths, file) | {"./link": link, "./up": replace(link, target="..")}
    outputs.roots += [str(outside), "./..", "/"]
    shelf.write(name, outputs)
    second = machine("b")
    (second.home / "users-link").symlink_to(outside)
    second.resume(1)
    assert not list(outside.iterdir())
    assert sorted(os.listdir(second.home)) == ["link", "users-link"]
    assert not (second.home / "link").is_symlink()
    assert told


@pytest.mark.parametrize("how", ["command line", "first write"])
def test_a_directory_outside_is_restored_when_the_script_names_it(machine, tmp_path, how):
    out = tmp_path / "scratch/out"
    first = machine("a", named=[str(out)])
    first.write(out / "best.pt")
    first.checkpoint(1)
    shelf = Shelf(str(first.run), 0)
    outputs = shelf.read(name := shelf.names()[0])
    outputs.entries[f"{out}/.git/hooks/pre-commit"] = outputs.entries[f"{out}/best.pt"]
    shelf.write(name, outputs)
    out.rename(tmp_path / "scratch/gone")
    second = machine("b").resume(1, named=[str(out)] * (how == "command line"))
    if how == "first write":
        second.checkpoint(2)
        assert not out.exists()
        second.arrival.before_write(f"{out}/log.txt")
    assert [(path.name, path.read_bytes()) for path in out.iterdir()] == [("best.pt", b"data")]


def test_a_copy_of_a_project_gets_its_own_outside_folder(machine, tmp_path):
    logs = {name: tmp_path / name / "logs" for name in "abc"}

    def copy(name):
        return machine(f"{name}/src", moved={str(logs["a"]): str(logs[name])}, named=[str(logs[name])])

    first = machine("a/src", named=[str(logs["a"])])
    first.write(logs["a"] / "1.pt", b"1")
    first.checkpoint(1)
    second = copy("b").resume(1, named=[str(logs["b"])])
    (logs["b"] / "1.pt").unlink()
    second.write(logs["b"] / "2.pt", b"2")
    second.checkpoint(2)
    shutil.copytree(tmp_path / "a", tmp_path / "c")
    copy("c").resume(2, named=[str(logs["c"])])
    assert {name: os.listdir(folder) for name, folder in logs.items()} == {"a": ["1.pt"], "b": ["2.pt"], "c": ["2.pt"]}


@pytest.mark.parametrize(("step", "best"), [(2, b"2"), (3, b"4"), (4, b"4"), (7, b"6")])
def test_a_run_with_a_parent_gets_the_files_of_the_step_that_it_starts_from(machine, tmp_path, step, best):
    parent = machine("a")
    for saved in (2, 4, 6):
        parent.write("best.pt", b"%d" % saved)
        parent.checkpoint(saved)
    (home := tmp_path / "b").mkdir()
    assert from_parent.restore_outputs_of(str(parent.run), (0, step), str(home)) == ["./best.pt"]
    assert (home / "best.pt").read_bytes() == best


def test_a_resume_from_an_earlier_state_than_expected_gets_the_files_of_that_step(machine, told):
    first = machine("a")
    for name in ("best.pt", "rotated.pt", "rewritten.pt", "open.pt", "removed.pt"):
        first.write(name, b"1")
    first.checkpoint(1)
    (first.home / "rotated.pt").unlink()
    for name in ("best.pt", "rewritten.pt", "open.pt", "removed.pt"):
        first.write(name, b"22")
    first.checkpoint(2)
    second = machine("b")
    assert second.arrive() == 2
    second.drop("rewritten.pt", b"setup")
    (second.home / "removed.pt").unlink()
    with (second.home / "open.pt").open("ab"):
        second.arrival.resume((0, 1), {}, print)
    assert second.files() == {"best.pt": b"1", "rotated.pt": b"1", "rewritten.pt": b"setup", "open.pt": b"22"}
    assert (second.arrive(), told) == (1, [])


def test_one_host_takes_over_the_outputs_of_two(machine, told):
    for host in (0, 1):
        each = machine(f"a{host}", host=host, hosts=2)
        each.write(f"rank-{host}.txt", b"%d" % host)
        each.checkpoint(1)
    alone = machine("b").resume(1)
    alone.checkpoint(2)
    alone.drop_state(1)
    alone.checkpoint(3)
    assert [shelf.host for shelf in lists.shelves_of(str(alone.run))] == [0]
    assert (machine("c").resume(3).files(), told) == ({"rank-0.txt": b"0", "rank-1.txt": b"1"}, [])


@pytest.mark.parametrize(
    ("saved", "wanted", "serials"),
    [([5, 9], None, [4, 1]), ([5, 7], None, [1]), ([7], None, []), ([5, 9], 5, [1]), ([5, 7, 9], 7, [4])],
)
def test_which_lists_a_resume_tries(saved, wanted, serials):
    names = [ListName(1, 1, 0, 5), ListName(2, 1, 0, 9), ListName(4, 1, 0, 9), ListName(5, 1, 0, 12)]
    chosen = choice.lists_to_try(names, [(0, step) for step in saved], wanted and (0, wanted))
    assert [name.serial for name in chosen] == serials


def test_the_files_of_one_training_loop_serve_the_earlier_ones_and_no_later_one():
    assert [choice.last_step_with_files((1, 7), training) for training in range(3)] == [None, 7, 0]


def test_the_setup_code_of_a_restart_is_no_training():
    marks = [Mark(0, False, 1.0), Mark(0, True, 3.02, 3.5), Mark(0, True, 4.0, 4.5), Mark(1, False, 8.0)]
    marks += [Mark(2, False, 9.0), Mark(2, True, 11.02, 12.0)]
    assert training_periods(marks) == [(3.0, 8.0), (11.0, float("inf"))]
    assert training_periods(marks, is_strict=True) == [(3.5, 8.0), (12.0, float("inf"))]


@pytest.mark.parametrize(
    ("mount", "source"),
    [
        ("team /data virtiofs rw", "team"),
        ("share /data 9p rw", "share"),
        ("none /data 9p rw", ""),
        ("kataShared /data virtiofs rw", ""),
        ("root / virtiofs rw", ""),
    ],
)
def test_a_mount_from_the_hypervisor_is_shared_unless_it_is_the_disk_of_a_sandbox(mount, source):
    assert disks.mount_of("/data/run", mount)[1] == source


def test_which_file_systems_are_shared():
    mounts = "/dev/a / ext4 rw\nserver:/x /shared\\040disk nfs4 rw\n/dev/b /scratch xfs rw"
    found = [disks.mount_of(path, mounts) for path in ("/home", "/shared disk/a", "/scratch")]
    assert found == [("", ""), ("/shared disk", "server:/x"), ("/scratch", "")]
