"""Which files travel, what is sent for them, and what another machine gets back."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from seamark._auto.files.aside import Aside
from seamark._auto.files.journal import Journal
from seamark._auto.files.logs import Tails
from seamark._auto.record.events import Marked, RunRecord, Wrote
from seamark._auto.sync import arrival, disks, lists, selection, sending
from seamark._auto.sync.ledger import Ledger, training_periods
from seamark._auto.sync.lists import CHUNK_BYTES, ListName, OutputEntry, Shelf, list_for
from seamark._objects.mount import Mount
from seamark._worker.host.host_memory import HostMemory
from support.standalone import wait_for


class TravellingHost:
    """A job on a machine whose working directory is ``home``. It trains from its creation on."""

    def __init__(self, run, home, **order):
        self.run, self.home, self.memory = run, home, HostMemory.private()
        home.mkdir(exist_ok=True)
        self.ledger, self.sender = Ledger(self.memory, 1), sending.Sender(self.memory)
        self.order = sending.OutputOrder(str(run), str(home), "record", states=[f"{run}/loop-1"], copies_all=True)
        self.order = replace(self.order, **{"seed": "own", "keeper": os.getpid(), **order})
        self.arrival = arrival.Arrival(self.ledger, str(run), str(home), self.order.included)
        # What the test has written so far is from before the run.
        began = time.time() + 0.05
        wait_for("the clock", lambda: time.time() > began)
        self.ledger.mark(0, began, trains=True)

    def write(self, name, data=b"data"):
        (path := self.home / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path

    def save_state(self, step):
        (self.run / "loop-1").mkdir(parents=True, exist_ok=True)
        for ending in ("pt", "done"):
            (self.run / f"loop-1/step_{step:08d}.{ending}").touch()

    def checkpoint(self, step):
        warnings = self.sender.send(self.order, step)
        self.save_state(step)
        return warnings

    def resume(self, step, logs=None, named=()):
        self.arrival.restore(self.order.states, named)
        self.arrival.resume((0, step), logs or {}, lambda path, size, _: os.truncate(path, size), lambda path: False)
        return self

    def files(self):
        return {str(path.relative_to(self.home)): path.read_bytes() for path in self.home.rglob("*") if path.is_file()}


@pytest.fixture
def machine(tmp_path):
    made = []

    def make(name, **order):
        made.append(TravellingHost(tmp_path / "saves/_seamark-1", tmp_path / name, **order))
        return made[-1]

    yield make
    for each in made:
        os.close(each.ledger.descriptor)


@pytest.fixture(autouse=True)
def told(monkeypatch):
    monkeypatch.setattr(arrival, "tell_user", (texts := []).append)
    monkeypatch.setattr(sending, "PAUSE", 0)
    return texts


@pytest.fixture
def sent(monkeypatch):
    """The key and the size of each object that is written. ``sent.then`` is called after each."""
    original, puts = Mount.begin_put, type("Puts", (list,), {"then": staticmethod(lambda key: None)})()

    def put(store, key, pieces, **named):
        puts.append((key, sum(map(len, pieces))))
        puts.then(key)
        return original(store, key, pieces, **named)

    monkeypatch.setattr(Mount, "begin_put", put)
    return puts


def test_a_new_machine_gets_contents_modes_times_links_and_empty_directories(machine, told):
    first = machine("a")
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
    assert Shelf(str(first.run), 0).chunks() == {lists.digest_of(b"new")}


def test_a_list_whose_checkpoint_was_not_completed_is_not_used(machine, told):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    first.write("best.pt", b"2")
    first.sender.send(first.order, 2)
    assert (machine("b").resume(1).files(), told) == ({"best.pt": b"1"}, [])


@pytest.mark.parametrize(
    "name",
    [
        ".git/index", "venv/lib/x.bin", "__pycache__/x.pyc", ".env", "out/key.pem", "credentials.json", "train.py",
        "_seamark-2/state", "out/.seamark-12", "other/model.bin", ".bash_history", "nohup.out", "movie.mp4",
        "a/cache/x",
    ],
)  # fmt: skip
def test_what_is_not_an_output(machine, name):
    first = machine("a", excluded=["*.mp4", "a/cache/"])
    for each in ("venv/pyvenv.cfg", "other/_seamark/state", name):
        first.write(each)
    first.checkpoint(1)
    assert machine("b").resume(1).files() == {}


def test_files_from_before_the_training_travel_only_if_they_are_included(machine, tmp_path):
    for name in ("data", "tokenizer"):
        (tmp_path / "a" / name).mkdir(parents=True)
        (tmp_path / "a" / name / "file").write_bytes(b"x")
    machine("a", included=[f"{tmp_path}/a/tokenizer"]).checkpoint(1)
    assert machine("b").resume(1).files() == {"tokenizer/file": b"x"}


def test_the_log_of_the_terminal_does_not_travel(machine):
    first = machine("a", keeper=-1)
    with (first.home / "terminal.txt").open("w") as log:
        waits = [sys.executable, "-c", "input()"]
        with subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=log) as process:
            first.checkpoint(1)
            process.communicate(b"\n")
    first.checkpoint(2)
    assert machine("b").resume(2).files() == {}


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


def test_a_file_that_stays_open_is_named(machine, told):
    first = machine("a")
    with first.write("half.h5").open("ab"):
        first.checkpoint(1)
    machine("b").resume(1)
    assert ["may be incomplete" in text and text.endswith("half.h5") for text in told] == [True]


def test_an_upload_that_is_cut_short_leaves_a_list_of_what_is_missing(machine, sent, told):
    first = machine("a")
    first.write("early.pt")
    first.checkpoint(1)
    first.write("late.pt", b"late")
    first.save_state(2)

    def vanish(key):
        if key.startswith("data/"):
            raise SystemExit

    sent.then = vanish
    with pytest.raises(SystemExit):
        first.sender.send(first.order, 2, hurries=True)
    assert machine("b").resume(2).files() == {"early.pt": b"data"}
    assert ["not stored in time" in text and text.endswith("late.pt") for text in told] == [True]


def test_a_machine_knows_its_own_log_by_a_list_without_a_checkpoint(machine, told):
    first = machine("a")
    first.write("train.log", b"1")
    first.checkpoint(1)
    second = machine("b").resume(1)
    log = str(second.write("train.log", b"12"))
    Tails(RunRecord({}, "", second.memory, "record")).before_write(log, 1, 1)
    second.sender.send(second.order, 2, hurries=True)
    again = machine("b")
    tails = Tails(RunRecord({}, "", again.memory, "record"))
    again.arrival = arrival.Arrival(again.ledger, str(again.run), str(again.home), adopt_tails=tails.adopt)
    assert (again.resume(1).files(), told) == ({"train.log": b"12"}, [])
    assert tails.get(log).covers(1, 2)


def test_a_state_without_its_list_is_named_on_a_new_machine_only(machine, told):
    first = machine("a")
    first.write("kept.pt")
    removed = first.write("removed.pt")
    first.checkpoint(1)
    removed.unlink()
    first.write("late.pt")
    first.save_state(2)
    machine("b").resume(2)
    assert ["its files are those of step 1" in text for text in told] == [True]
    told.clear()
    again = machine("a").resume(2)
    assert (sorted(again.files()), told) == (["kept.pt", "late.pt"], [])
    again.checkpoint(3)
    assert sorted(machine("c").resume(3).files()) == ["kept.pt", "late.pt"]


def test_a_file_of_the_user_stays_and_the_output_stays_stored(machine, tmp_path, told):
    first = machine("a")
    first.write("results.csv", b"of the run")
    first.checkpoint(1)
    (tmp_path / "b").mkdir()
    (tmp_path / "b/results.csv").write_bytes(b"of the user")
    second = machine("b").resume(1)
    assert second.files() == {"results.csv": b"of the user"}
    assert ["other files have the names" in text for text in told] == [True]
    second.checkpoint(2)
    assert machine("c").resume(2).files() == {"results.csv": b"of the run"}


def test_a_machine_that_returns_gets_the_newer_version_of_its_own_file(machine, told):
    first = machine("a")
    first.write("best.pt", b"1")
    first.checkpoint(1)
    second = machine("b").resume(1)
    second.write("best.pt", b"2")
    second.checkpoint(2)
    assert (machine("a").resume(2).files(), told) == ({"best.pt": b"2"}, [])


def test_an_output_that_a_restart_has_moved_aside_is_sent_under_its_name(machine):
    first = machine("a")
    first.order.roots = {".": str(first.home)}
    path = first.write("samples.gz", b"earlier")
    first.checkpoint(1)
    first.ledger.mark(1, time.time(), trains=False)
    Aside(RunRecord(first.order.roots)).remove(str(path), is_waiting=True)
    first.write("samples.gz", b"")
    first.checkpoint(2)
    assert machine("b").resume(2).files() == {"samples.gz": b"earlier"}


def test_a_damaged_chunk_is_named(machine, told):
    first = machine("a")
    first.write("a.pt", b"a")
    first.write("b.pt", b"b")
    first.checkpoint(1)
    (first.run / "outputs/host-0/data" / lists.digest_of(b"a")).write_bytes(b"x")
    assert machine("b").resume(1).files() == {"b.pt": b"b"}
    assert [text.endswith("a.pt") for text in told] == [True]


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
    first = machine("a", own=[str(out)])
    first.write(out / "best.pt")
    first.checkpoint(1)
    out.rename(tmp_path / "scratch/gone")
    second = machine("b").resume(1, named=[str(out)] * (how == "command line"))
    if how == "first write":
        second.checkpoint(2)
        assert not out.exists()
        second.arrival.before_write(f"{out}/log.txt")
    assert (out / "best.pt").read_bytes() == b"data"


def test_one_host_takes_over_the_outputs_of_two(machine, told):
    for host in (0, 1):
        each = machine(f"a{host}", host=host, hosts=2)
        each.write(f"rank-{host}.txt", b"%d" % host)
        each.checkpoint(1)
    alone = machine("b").resume(1)
    alone.checkpoint(2)
    alone.checkpoint(3)
    assert [shelf.host for shelf in lists.shelves_of(str(alone.run))] == [0]
    assert (machine("c").resume(3).files(), told) == ({"rank-0.txt": b"0", "rank-1.txt": b"1"}, [])


def test_outputs_on_the_disk_of_the_checkpoints_do_not_travel(machine):
    assert machine("a", copies_all=False).order.directories(Journal([])) == []


def test_the_output_directories_of_a_script():
    events = [Wrote(path, "directory", 0, True) for path in ("/s/runs", "/s/runs/a", "/s/data", "/w/out")]
    events += [Wrote("/s/data/x", "binary", 0, True), Marked("/s/data/x", "input")]
    events += [Wrote(path, "text", 1) for path in ("/m/best.pt", f"{Path.home()}/x", "/m/.cache/x", "/dev/shm/x")]
    assert selection.output_directories(Journal(events), "/w") == {"/s/runs/a", "/m"}


@pytest.mark.parametrize(("moment", "serial"), [((0, 5), 1), ((0, 7), 1), ((0, 9), 4), ((1, 1), 4), ((0, 4), None)])
def test_which_list_belongs_to_a_checkpoint(moment, serial):
    chosen = list_for([ListName(1, 1, 0, 5), ListName(2, 1, 0, 9), ListName(4, 1, 0, 9)], moment)
    assert (chosen and chosen.serial) == serial


def test_the_setup_code_of_a_restart_is_no_training():
    marks = [(0, False, 1.0), (0, True, 3.02), (0, True, 4.0), (1, False, 8.0), (2, False, 9.0), (2, True, 11.02)]
    assert training_periods(marks) == [(3.0, 8.0), (11.0, float("inf"))]


def test_which_file_systems_are_shared():
    mounts = "/dev/a / ext4 rw\nserver:/x /shared\\040disk nfs4 rw\n/dev/b /scratch xfs rw"
    found = [disks.mount_of(path, mounts) for path in ("/home", "/shared disk/a", "/scratch")]
    assert found == [("", ""), ("/shared disk", "server:/x"), ("/scratch", "")]
