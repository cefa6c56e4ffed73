"""Which files in a directory that is in use are the run's, and what the user is told about the others."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from seamark._auto.files.journal import Journal
from seamark._auto.record.events import Marked, Wrote
from seamark._auto.sync import secret_files, selection
from seamark._auto.sync.lists import Shelf
from seamark._auto.sync.order import OutputOrder

KEY = b"-----BEGIN OPENSSH PRIVATE KEY-----\nmadeup\n"


def stored(job):
    shelf = Shelf(str(job.run), 0)
    entries = shelf.read(max(shelf.names())).entries
    return sorted(path.removeprefix("./") for path, entry in entries.items() if entry.kind != "directory")


def test_changed_files_of_others_stay_behind_and_are_named_once_and_at_the_end(machine):
    job = machine("a")
    job.write("last.pt")
    for name in ("notes.md", "repo/a.yaml", "repo/b.yaml", "train.py", ".bash_history", "nohup.out"):
        job.drop(name)
    (note,) = job.checkpoint(1)
    assert ": notes.md, repo/. --include-output" in note
    job.drop("notes.md", b"more")
    assert job.checkpoint(2) == []
    assert [": notes.md, repo/." in note for note in job.checkpoint(3, is_final=True)] == [True]
    assert stored(job) == ["last.pt"]


def test_a_change_of_permissions_is_no_change(machine):
    job = machine("a")
    job.make("data")
    path = job.drop("data/shard.bin")
    job.begin_training()
    path.chmod(0o664)
    assert (job.checkpoint(1), stored(job)) == ([], [])


@pytest.mark.parametrize("first_writer", ["write", "drop"])
def test_all_in_a_folder_travels_once_the_run_that_has_made_it_writes_there(machine, first_writer):
    job = machine("a")
    job.make("out")
    job.write("out/config.yaml", stage=0, kind="text")
    job.begin_training()
    job.checkpoint(1)
    assert stored(job) == []
    getattr(job, first_writer)("out/model.onnx")
    job.drop("out/videos/1.mp4")
    assert (job.checkpoint(2), stored(job)) == ([], ["out/config.yaml", "out/model.onnx", "out/videos/1.mp4"])


def test_the_folder_around_that_of_the_run_is_shared_with_other_runs(machine):
    job = machine("a")
    job.make("runs")
    job.make("runs/0")
    job.write("runs/0/best.pt")
    job.drop("runs/baseline/best.pt")
    job.checkpoint(1)
    assert stored(job) == ["runs/0/best.pt"]


def test_a_download_stays_behind_although_training_writes_beside_it(machine):
    job = machine("a")
    job.make("data")
    job.write("data/images.tar", stage=0)
    job.record.add(Marked("./data/images.tar", "input"))
    job.drop("data/extracted/1.png")
    job.begin_training()
    job.write("data/cache.bin")
    job.checkpoint(1)
    assert stored(job) == ["data/cache.bin"]


@pytest.mark.parametrize("named", [".", "code", "home", "out"])
def test_a_trainer_can_not_name_the_working_directory_the_home_or_the_folder_of_the_script(
    machine, tmp_path, monkeypatch, named
):
    folder = os.path.normpath(tmp_path / "a" / named)
    monkeypatch.setenv("HOME", f"{tmp_path}/a/home")
    job = machine("a", named=[folder], script_folder=f"{tmp_path}/a/code")
    job.drop(f"{named}/of-an-earlier-run.pt")
    job.begin_training()
    job.drop(f"{named}/new.bin")
    job.checkpoint(1)
    assert stored(job) == (["out/new.bin"] if named == "out" else [])


def test_what_only_the_setup_has_written_stays_behind_and_is_named_at_the_end(machine):
    job = machine("a")
    job.write("gcp.json", stage=0, kind="text")
    job.begin_training()
    assert job.checkpoint(1) == []
    (note,) = job.checkpoint(2, is_final=True)
    assert (note.startswith("only the setup code") and ": gcp.json." in note, stored(job)) == (True, [])


def test_a_file_that_the_job_opens_travels_only_once_it_changes(machine):
    job = machine("a")
    paths = [job.drop(name) for name in ("dataset.db", "mlflow.db")]
    job.begin_training()
    for path in paths:
        job.ledger.write_log.add("opened", str(path))
    job.checkpoint(1)
    job.drop("mlflow.db", b"a row")
    job.checkpoint(2)
    assert stored(job) == ["mlflow.db"]


def test_a_viewer_changes_nothing_but_the_log_of_the_terminal_stays_behind(machine):
    job = machine("a", keeper=-1)
    job.make("out")
    with job.drop("out/terminal.txt").open("a") as log, job.write("out/scores.db").open("r+") as viewed:
        process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, stdout=log, stderr=viewed)
    with process:
        job.checkpoint(1)
        process.communicate(b"\n")
    job.checkpoint(2)
    assert stored(job) == ["out/scores.db"]


@pytest.mark.parametrize(
    "name",
    [
        ".git/index", "venv/lib/x.bin", "__pycache__/x.pyc", "_seamark-2/state", ".seamark-12", "other/model.bin",
        "hub/blob", "movie.mp4", "a/cache/x",
    ],
)  # fmt: skip
def test_what_stays_behind_even_in_an_output_folder(machine, name):
    job = machine("a", excluded=["*.mp4", "out/a/cache/"])
    job.make("out", stage=1)
    for each in ("venv/pyvenv.cfg", "other/_seamark/state", "hub/CACHEDIR.TAG", name):
        job.drop(f"out/{each}")
    assert (job.checkpoint(1), stored(job)) == ([], [])


@pytest.mark.parametrize(
    ("name", "content"),
    [("out/.env", b"A=1"), ("out/token", b"1"), ("out/deploy", KEY), ("out/args.json", b'{"k": "hf_made_up"}')],
)
def test_a_secret_stays_behind_and_is_named_here_and_on_the_next_machine(machine, told, name, content):
    job = machine("a", secrets=["hf_made_up"])
    job.make("out")
    job.write(name, content)
    assert ["may hold secrets" in note and name in note for note in job.checkpoint(1)] == [True]
    assert (job.checkpoint(2), Shelf(str(job.run), 0).chunks()) == ([], set())
    machine("b").resume(2)
    assert ["were left out" in note and note.endswith(name) for note in told] == [True]


def test_the_user_can_name_an_input_a_secret_and_a_file_in_the_home_directory(machine, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    names = [f"{tmp_path}/a/tokenizer", f"{tmp_path}/a/deploy.pem", f"{tmp_path}/home/results.csv"]
    job = machine("a", included=names)
    for name in ("data/file", "tokenizer/file", "deploy.pem", "../home/results.csv", "../home/letter.txt"):
        job.drop(name, KEY if "pem" in name else b"x")
    job.begin_training()
    job.checkpoint(1)
    (tmp_path / "home/results.csv").unlink()
    names = [name.replace("/a/", "/b/") for name in names]
    assert sorted(machine("b", included=names).resume(1).files()) == ["deploy.pem", "tokenizer/file"]
    assert (tmp_path / "home/results.csv").exists()
    assert len(stored(job)) == 3


def test_a_pattern_includes_its_matches_but_no_secret(machine, tmp_path):
    job = machine("a", included=[f"{tmp_path}/a/plot-*"])
    for name in ("plot-1.png", "plot-2.png", "plot-3.pem"):
        job.drop(name)
    assert (job.checkpoint(1), stored(job)) == ([], ["plot-1.png", "plot-2.png"])


def test_files_of_the_run_in_a_cache_or_the_home_directory_are_named(machine, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    job = machine("a")
    job.write(".cache/scores.bin")
    job.write(tmp_path / "home/results.csv")
    job.write("runs/token/best.pt")
    (note,) = job.checkpoint(1)
    assert f"because of their names or places: .cache/scores.bin, {tmp_path}/home/results.csv." in note
    assert stored(job) == ["runs/token/best.pt"]


def test_a_file_that_release_0_6_0_has_guessed_stays_stored_but_is_not_sent_again(machine):
    first = machine("a")
    first.write("best.pt")
    first.checkpoint(1)
    shelf = Shelf(str(first.run), 0)
    outputs = shelf.read(name := shelf.names()[0])
    entry = outputs.entries["./best.pt"]
    outputs.entries["./notes.md"] = type(entry)("file", entry.mode, entry.mtime, entry.size, entry.chunks)
    shelf.write(name, outputs)
    second = machine("b").resume(1)
    second.drop("notes.md", b"private")
    second.checkpoint(2)
    assert machine("c").resume(2).files() == {"best.pt": b"data", "notes.md": b"data"}


def test_a_checkpoint_looks_at_a_limited_number_of_inputs(machine, monkeypatch):
    monkeypatch.setattr(selection, "MOST_ENTRIES", 50)
    job = machine("a")
    for number in range(2_000):
        job.drop(f"data/class-{number % 40}/{number}.png")
    job.begin_training()
    job.write("last.pt")
    judged = []
    original = selection.Selection._has_changed
    monkeypatch.setattr(selection.Selection, "_has_changed", lambda *given: judged.append(1) or original(*given))
    job.checkpoint(1)
    assert (0 < len(judged) < 100, stored(job)) == (True, ["last.pt"])


def test_the_values_that_count_as_secrets():
    environ = {"HF_TOKEN": "hf_made_up", "MY_API_KEY": "made-up-key", "DB_PASSWORD": "made up too", "API_KEY": "short"}
    environ |= {"MAX_TOKEN": "1000000000", "TOKENIZER": "bert-base-uncased", "SSH_KEY": "/home/me/.ssh/id"}
    arguments = ["train.py", "--hub-token", "hf_other_one", "--wandb_key=0123abcd45", "--out", "runs/first"]
    arguments += ["--sort_key", "accuracy", "--pad_token", "<|endoftext|>", "--model", "madeUp/SmolLM2"]
    arguments += ["--data", "pipe:curl -H 'Authorization: Bearer a1b2c3d4' https://me:e5f6g7h8@host/a?sig=b9c8d7e6"]
    wanted = ["0123abcd45", "a1b2c3d4", "b9c8d7e6", "e5f6g7h8", "hf_made_up", "hf_other_one", "made up too"]
    wanted += ["made-up-key"]
    assert secret_files.values_in(environ, arguments) == wanted


def test_pickled_arguments_with_a_secret_stay_behind(machine):
    job = machine("a", secrets=["hf_madeUp1x2", "swordfish"])
    job.write("training_args.bin", b"PK\0\0hub_token\x8c\nhf_madeUp1x2")
    job.write("last.pt", b"PK\0\0classes: salmon swordfish")
    job.checkpoint(1)
    assert stored(job) == ["last.pt"]


@pytest.mark.parametrize(("mode", "closed"), [(0o600, 0o077), (0o640, 0o007)])
def test_the_copy_of_an_output_is_as_private_as_the_output(machine, tmp_path, mode, closed):
    job = machine("a")
    job.write("last.pt")
    (tmp_path / "a/last.pt").chmod(mode)
    job.checkpoint(1)
    assert stored(job) == ["last.pt"]
    assert not (job.run / "outputs/host-0/data").stat().st_mode & closed


def test_outputs_on_the_disk_of_the_checkpoints_do_not_travel(machine):
    job = machine("a", copies_all=False)
    assert job.order.places(Journal([])) == {str(job.home): False}


def test_the_directories_outside_of_the_working_one(monkeypatch):
    monkeypatch.setattr(os.path, "isdir", lambda path: path != "/gone")
    events = [Wrote(path, "directory", 0, True) for path in ("/s/runs", "/s/runs/a", "/s/data", "/w/out")]
    events += [Wrote("/s/data/x", "binary", 0, True), Marked("/s/data/x", "input")]
    written = ("/m/best.pt", f"{Path.home()}/x", "/m/.cache/x", "/dev/shm/x", "/gone/x")
    events += [Wrote(path, "text", 1) for path in written]
    assert OutputOrder("s3://bucket/run", "/w").places(Journal(events)).keys() == {"/w", "/s/runs/a", "/m"}


def test_the_journal_of_a_stored_database_is_not_named(machine):
    job = machine("a")
    job.write("rows.db")
    job.drop("rows.db-journal")
    job.drop("other.db-journal")
    (note,) = job.checkpoint(1)
    assert ": other.db-journal. --include-output" in note


def test_a_database_travels_if_only_its_write_ahead_log_changes(machine):
    job = machine("a")
    job.drop("rows.db")
    job.begin_training()
    job.write("rows.db-wal")
    assert (job.checkpoint(1), stored(job)) == ([], ["rows.db", "rows.db-wal"])
