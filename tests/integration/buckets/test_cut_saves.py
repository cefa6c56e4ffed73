"""The machine vanishes at each write of a save, and an empty one ends with the weights and files of plain Python."""

import shutil

import pytest

from support.cut_saves import WatchedBucket, WatchedDirectory, files_in, watched_processes  # noqa: F401 - a fixture
from support.trials import KILLED, read, script, trial  # noqa: F401 - fixtures

pytestmark = pytest.mark.timeout(600)

STEPS = 16
SCRIPT = f"""\
import glob, os
import torch
from parts import build, finish, update
from pauses import pause

model, optimizer = build()
os.makedirs("out", exist_ok=True)
log = open("out/log.csv", "a")
for step in range(1, {STEPS} + 1):
    loss = update(optimizer, model(torch.randn(4, 4)).square().mean())
    print("TRAINED", flush=True)
    print(step, loss, sep=",", file=log, flush=True)
    if step in (1, 2, 4, 7):
        torch.save({{"step": step, "model": model.state_dict()}}, "out/best.pt")
    if step <= 7 or step == {STEPS}:
        torch.save(model.state_dict(), f"out/step-{{step:02d}}.pt")
        for old in sorted(glob.glob("out/step-*.pt"))[:-3]:
            os.remove(old)
    pause()
log.close()
finish(model)
"""
PAUSES = """\
import os, signal
from seamark._base.job_settings import SAVE_EVERY
from seamark._storage.disk.disk_storage import wait_for_writes

def pause():
    "With frequent checkpoints, the rank is killed when the first one is complete."
    if wait_for_writes() and SAVE_EVERY.read() < 1:
        os.killpg(0, signal.SIGKILL)
"""
RARE_SAVES = {"SEAMARK_SAVE_EVERY": "3600"}


@pytest.fixture(autouse=True)
def _write_script(script):  # noqa: F811
    script.write_text(SCRIPT)
    script.with_name("pauses.py").write_text(PAUSES)


@pytest.fixture(params=["directory", "bucket"])
def store(request, tmp_path, s3, bucket):
    return WatchedDirectory(tmp_path) if request.param == "directory" else WatchedBucket(tmp_path, s3, bucket)


@pytest.fixture(scope="module")
def server(s3, watched_processes, trial):  # noqa: F811
    """The trials' server starts last, and so inherits the variables of the others."""
    return trial


def saving_to(location):
    return {"SEAMARK_CHECKPOINT_DIR": location, "SEAMARK_COPY_OUTPUTS": "1", "SEAMARK_EXCLUDE_OUTPUTS": "moments"}


def save_once(server, home, script, store, **variables):  # noqa: F811
    variables |= saving_to(store.location) | {"SEAMARK_SAVE_EVERY": "0.000001"}
    assert server(home, script, variables=variables) == KILLED, read(home)


def results(home):
    return files_in(home / "out") | {"result": read(home, "result")}


def resume_each_cut(server, tmp_path, script, store):  # noqa: F811
    """Checks the results after each cut, and returns the step from which each has resumed."""
    shutil.rmtree(tmp_path / "first")
    assert server(tmp_path / "plain", script, resumes=False) == 0
    expected = results(tmp_path / "plain")
    steps = []
    failures = []
    before = None
    for number, cut in enumerate(store.cuts):
        if (files := files_in(cut)) == before:
            continue
        changed = sorted({name for name, _ in files.items() ^ (before or {}).items()})
        before = files
        home = tmp_path / f"machine-{number}"
        variables = saving_to(store.location_of(cut)) | RARE_SAVES | {"SEAMARK_KEEP_FINISHED": "0"}
        code = server(home, script, variables=variables)
        if code or results(home) != expected:
            failures.append(f"cut {number}, after {changed}, has exit code {code}:\n{read(home)[-1500:]}")
        steps.append(STEPS - read(home).count("TRAINED"))
    assert not failures, "\n".join([f"{len(failures)} of {len(steps)} cuts end otherwise", *failures])
    assert steps == sorted(steps), "a write has cost a step that was saved before it"
    return steps


@pytest.mark.parametrize("earlier_saves", [pytest.param(0, marks=pytest.mark.long), 2], ids=["first", "later"])
def test_a_periodic_checkpoint(server, tmp_path, script, store, earlier_saves):  # noqa: F811
    first = tmp_path / "first"
    for _ in range(earlier_saves):
        save_once(server, first, script, store)
    with store.watching() as variables:
        save_once(server, first, script, store, **variables)
    if earlier_saves:
        assert files_in(store.cuts[0]).keys() - files_in(store.cuts[-1]).keys(), "the save has deleted nothing"
    steps = resume_each_cut(server, tmp_path, script, store)
    assert earlier_saves <= steps[0] < steps[-1]


@pytest.mark.parametrize("earlier_saves", [pytest.param(0, marks=pytest.mark.long), 2], ids=["first", "later"])
def test_an_emergency_checkpoint(server, tmp_path, script, store, earlier_saves):  # noqa: F811
    first = tmp_path / "first"
    for _ in range(earlier_saves):
        save_once(server, first, script, store)
    variables = saving_to(store.location) | RARE_SAVES
    assert server(first, script, kill_at=9, variables=variables) == KILLED, read(first)
    with store.watching() as watched:
        assert server(first, script, ends_job=True, variables=variables | watched) == 0, read(first)
    steps = resume_each_cut(server, tmp_path, script, store)
    assert earlier_saves <= steps[0] < steps[-1]
