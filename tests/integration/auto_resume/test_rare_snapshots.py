"""Two ranks whose snapshots are hundreds of steps apart end as under torchrun."""

import contextlib
from pathlib import Path

import pytest
import torch

from support.checkout import PROGRAMS
from support.standalone import standalone, torchrun

SCRIPT = PROGRAMS / "own_loops/long_rollback.py"
pytestmark = pytest.mark.timeout(400)


def outputs(work: Path) -> dict[str, str]:
    return {path.name: repr(torch.load(path)) if path.suffix == ".pt" else path.read_text() for path in work.iterdir()}


def plain_outputs(work: Path, kind: str) -> dict[str, str]:
    with contextlib.chdir(work):
        torchrun(SCRIPT, kind, ranks=2, timeout=200)
    return outputs(work)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return plain_outputs(tmp_path_factory.mktemp("plain"), "even")


def job(home: Path, kind: str, failure: str = "", *variables: str):
    (work := home / "work").mkdir()
    (work / failure).touch()
    options, prefix = ("--nproc-per-node", "2", "--auto-resume"), ("env", "--chdir", str(work), *variables)
    return standalone(home, *options, script=SCRIPT, arguments=(kind,), prefix=prefix)


def test_a_long_rollback_leaves_the_logs_and_rotated_checkpoints_right(tmp_path, plain):
    with job(tmp_path, "even", "kill", "SEAMARK_MAX_OVERHEAD=0.001") as run:
        assert run.finish(300) == 0, run.text()
        assert run.why()["outcomes"][0]["steps"] > 600
        assert run.text().count("note:") == 1, run.text()
    assert outputs(tmp_path / "work") == plain


@pytest.mark.long
def test_sigterm_for_one_rank_loses_no_step(tmp_path, plain):
    with job(tmp_path, "even", "sigterm") as run:
        assert run.finish(300) == 0, run.text()
        assert [outcome["steps"] for outcome in run.why()["outcomes"]] == [0]
    assert outputs(tmp_path / "work") == plain


@pytest.mark.long
def test_the_search_finds_the_very_step_with_nan(tmp_path):
    with job(tmp_path, "even", "nan") as run:
        assert run.finish(300) != 0
        assert "step 700 has put NaN or inf into" in " ".join(run.text().split())


@pytest.mark.parametrize("kind", ["join", pytest.param("uneven", marks=pytest.mark.long)])
def test_a_loop_that_ends_on_one_rank_between_two_votes_does_not_hang(tmp_path, tmp_path_factory, kind):
    with job(tmp_path, kind) as run:
        assert run.finish(300) == 0, run.text()
        assert "a loop has ended on some ranks" in " ".join(run.text().split())
        assert not run.why()["outcomes"]
    assert outputs(tmp_path / "work") == plain_outputs(tmp_path_factory.mktemp("plain"), kind)
