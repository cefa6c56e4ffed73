"""A script's files follow its run from one machine to the next, and stay with it when it has finished."""

import os
import shutil
import subprocess
import sys

import pytest
import torch

from seamark._auto.record import directory, finished
from seamark._objects.bucket import Bucket
from seamarkd.cli.stored_runs import runs_in
from support.checkout import PROGRAMS
from support.spot_machines import Machine, saved_steps

SCRIPT = PROGRAMS / "unchanged/with_outputs.py"


def outputs_in(home, out="out"):
    paths = [*home.glob("sample-*"), *home.glob("final.pt"), *(home / out).iterdir()]
    return {path.name: path.read_bytes() for path in paths}


@pytest.fixture(autouse=True)
def steps(monkeypatch):
    monkeypatch.setenv("STEPS", "300")


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    home = tmp_path_factory.mktemp("undisturbed")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--log-dir={home}/logs", "--nproc-per-node=2", SCRIPT]
    subprocess.run(command, cwd=home, env=os.environ | {"STEPS": "300"}, check=True, capture_output=True)
    return outputs_in(home)


@pytest.mark.timeout(600)
def test_the_last_machine_has_the_files_of_an_undisturbed_run(bucket, undisturbed, tmp_path):
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.wait(lambda: any(saved.step > 30 for saved in saved_steps(bucket)))
        assert machine.text.count("with the run's outputs") == 1
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.train(12)
        machine.preempt()
        assert "resumes from step" not in machine.text
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.finish()
        assert machine.steps()[0] > 40
        assert outputs_in(machine.home) == undisturbed
        assert not any(words in machine.text for words in ("resumes from step", "twice", "incomplete", "other files"))
        assert "was not seen to write them: notes.txt." in machine.text
        assert "has finished, and has 36 stored files" in machine.seamark("checkpoints", "list", bucket)
        machine.seamark("checkpoints", "download", bucket, str(tmp_path / "files"))
        assert outputs_in(tmp_path / "files") == undisturbed
        assert sorted(os.listdir(tmp_path / "files")) == sorted(["out", *(n for n in undisturbed if n[0] in "sf")])
        machine.seamark("checkpoints", "export", bucket, str(tmp_path / "weights.pt"))
    torch.testing.assert_close(
        *(torch.load(tmp_path / name) for name in ("weights.pt", "files/final.pt")), rtol=0, atol=0
    )
    # The loop ends with a break, so its last snapshot stays too.
    final, snapshot = saved_steps(bucket)
    assert (final.step, snapshot.step < 300) == (300, True)
    with Machine(bucket, "--skip-if-finished", script=[SCRIPT]) as machine:
        assert (machine.job.wait(60), machine.steps()) == (0, [])
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.wait(lambda: "This job begins a new one" in machine.text)
        machine.train(3)
        machine.preempt()
        assert machine.steps()[0] == 1
        assert final in saved_steps(bucket)
        machine.seamark("checkpoints", "delete", os.path.dirname(final.directory))
    assert {os.path.dirname(saved.directory) for saved in saved_steps(bucket)} == {
        f"{os.path.dirname(final.directory)}.2"
    }


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_resume_keeps_another_file_that_has_the_name_of_its_log(bucket, tmp_path, monkeypatch):
    monkeypatch.setenv("OUT", str(out := tmp_path / "out"))
    with Machine(bucket, script=[SCRIPT], ranks=1) as machine:
        machine.wait(lambda: saved_steps(bucket))
        machine.preempt()
    shutil.rmtree(out)
    out.mkdir()
    (out / "rank-0.csv").write_text("another run's\n")
    with Machine(bucket, script=[SCRIPT], ranks=1) as machine:
        machine.finish()
        assert "rank-0.csv.other-version" in machine.text
    assert (out / "rank-0.csv.other-version").read_text() == "another run's\n"
    assert [int(row.split(",")[0]) for row in (out / "rank-0.csv").read_text().split()] == list(range(1, 301))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_new_run_gets_the_files_of_its_parent_and_takes_them_to_the_next_machine(bucket, undisturbed, monkeypatch):
    monkeypatch.setenv("STEPS", "25")
    with Machine(f"{bucket}/a", script=[SCRIPT]) as machine:
        machine.finish()
    objects = Bucket(parent := runs_in(f"{bucket}/a")[0]).listing()
    monkeypatch.setenv("STEPS", "300")
    with Machine(f"{bucket}/b", f"--resume-from={bucket}/a", script=[SCRIPT]) as machine:
        machine.train(12)
        machine.preempt()
        assert 1 < machine.steps()[0] <= 26
    assert Bucket(parent).listing() == objects
    directory.delete(parent)
    with Machine(f"{bucket}/b", f"--resume-from={bucket}/a", script=[SCRIPT]) as machine:
        machine.finish()
        assert outputs_in(machine.home) == undisturbed
        assert f"of {parent}" in machine.seamark("checkpoints", "list", f"{bucket}/b")


def test_deleting_a_finished_run_does_not_hide_the_run_after_it(bucket):
    first, second = (f"{bucket}/_seamark-1{ending}" for ending in ("", ".2"))
    for run in (first, second):
        Bucket(run).put("outputs/host-0/data/0", b".")
        Bucket(run).put("record-0-0.jsonl", b"")
    finished.mark(first)
    assert finished.current(first) == second
    directory.delete(first)
    assert (finished.current(first), runs_in(bucket)) == (second, [second])
    assert not Bucket(first).listing("outputs/host-0/data").objects


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("part", "what"),
    [("/outputs/", "its last upload"), ("/final-1/", "its final checkpoint")],
)
def test_an_outage_after_the_script_has_ended_gives_exit_code_2(s3, bucket, monkeypatch, part, what):
    monkeypatch.setenv("STEPS", "20")
    monkeypatch.setenv("SEAMARK_BUCKET_TIMEOUT", "1")
    monkeypatch.setenv("SEAMARK_OUTAGE_TIMEOUT", "0")
    with Machine(bucket, script=[SCRIPT], every="never") as machine:
        s3.fault = lambda method, path: 500 if method == "PUT" and part in path else None
        (machine.home / "hold").unlink()
        assert machine.job.wait(120) == 2, machine.text
        assert what in machine.text


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_job_whose_last_upload_fails_has_not_succeeded_and_the_next_stores_the_end(s3, bucket, monkeypatch):
    monkeypatch.setenv("STEPS", "20")
    with Machine(bucket, script=[SCRIPT], ranks=1, every="never") as machine:
        s3.fault = lambda method, path: 403 if method == "PUT" and "/outputs/" in path else None
        (machine.home / "hold").unlink()
        assert machine.job.wait(120) == 3
        assert "its last upload has failed" in machine.text
    s3.fault = lambda *_: None
    with Machine(bucket, "--skip-if-finished", "--no-keep-finished", script=[SCRIPT], ranks=1) as machine:
        assert machine.job.wait(60) == 64
    with Machine(bucket, "--skip-if-finished", script=[SCRIPT], ranks=1) as machine:
        machine.finish()
        assert "has finished, and has" in machine.seamark("checkpoints", "list", bucket)
