"""W&B's real client, and a stand-in for its server. ``scripts/test-frameworks.sh loggers`` installs the client."""

import shutil

import pytest

from support.trials import KILLED, SCRIPTS, read
from support.wandb_server import wandb_server

pytestmark = pytest.mark.timeout(400)

SCRIPT = """\
import os, signal, torch, wandb
from parts import build, update

def may_fail(place):
    if os.environ.get("NODE_FAILS") == place:
        raise RuntimeError("a peer is gone")

run = wandb.init(project="p")
run.define_metric("valid/*", step_metric="epoch", summary="min,max,mean")
run.define_metric("scores.best", summary="max")
run.define_metric("tested", summary="none")
run.summary["best_step"] = -1
run.log({"size": 8})
model, optimizer = build()
for epoch in range(3):
    run.log({"epoch": epoch})
    for step in range(4):
        count = 4 * epoch + step
        loss = update(optimizer, model(torch.randn(4, 4)).square().mean())
        run.log({"loss": loss, "scores": {"best": -count}}, step=run.step)
        may_fail(f"in row {count}")
        run.log({"scores": {"other": count}, "valid/error": 1 + abs(count - 2) / 4})
        if count == 1:
            run.summary["best_step"] = count
    run.log({"tested": epoch}, commit=False)
"""


@pytest.fixture(scope="module")
def undisturbed(trial, tmp_path_factory):
    pytest.importorskip("wandb")
    home = tmp_path_factory.mktemp("plain")
    shutil.copy(SCRIPTS / "parts.py", home)
    (home / "train.py").write_text(SCRIPT)
    with wandb_server() as server:
        assert trial(home, home / "train.py", resumes=False, variables=server.variables | {"HOME": str(home)}) == 0
    (run,) = server.runs.values()
    rows, summary = run.shown()
    assert len(rows) == 17
    assert summary["valid/error"]["min"] == 1
    return rows, summary


@pytest.fixture
def server():
    with wandb_server() as server:
        yield server


@pytest.fixture
def attempt(trial, tmp_path, script, server):
    """Runs the script once, and returns its exit code."""
    script.write_text(SCRIPT)

    def run(fails="", home=tmp_path / "out", **order):
        variables = server.variables | {"HOME": str(tmp_path), "NODE_FAILS": fails}
        return trial(home, script, variables=variables, **order)

    return run


def test_the_server_gets_the_rows_that_killed_ranks_had_not_uploaded(undisturbed, attempt, server, tmp_path):
    server.most_rows = 3
    assert [attempt(kill_at=9), attempt(kill_at=13)] == [KILLED, KILLED]
    server.most_rows = None
    assert attempt() == 0, read(tmp_path / "out")
    assert [run.shown() for run in server.runs.values()] == [undisturbed]


def test_an_exception_leaves_the_open_row_to_the_resume(undisturbed, attempt, server, tmp_path):
    assert [attempt("in row 6"), attempt()] == [1, 0], read(tmp_path / "out")
    assert [run.shown() for run in server.runs.values()] == [undisturbed]
    assert "monotonic" not in read(tmp_path / "out")


def test_a_second_failure_in_the_same_row_shows_its_values(undisturbed, attempt, server):
    assert [attempt("in row 6"), attempt("in row 6")] == [1, 1]
    (run,) = server.runs.values()
    rows, _ = run.shown()
    assert rows[-1]["scores"] == {"best": -6}


def test_a_new_host_needs_none_of_wandbs_files(undisturbed, attempt, server, tmp_path):
    server.most_rows = 0
    assert [attempt(kill_at=19), attempt(ends_job=True)] == [KILLED, 0]
    server.most_rows = None
    shutil.rmtree(tmp_path / "out/wandb")
    home = (tmp_path / "out").rename(tmp_path / "moved")
    assert attempt(home=home) == 0, read(home)
    assert [run.shown() for run in server.runs.values()] == [undisturbed]
