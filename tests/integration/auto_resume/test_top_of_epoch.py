"""After SIGTERM in the middle of an epoch, a new job of two ranks sees at the top of that epoch what the first saw."""

import contextlib
import functools
import re
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.standalone import standalone, torchrun, wait_for

SCRIPT = PROGRAMS / "own_loops/evaluating_first.py"
pytestmark = [pytest.mark.long, pytest.mark.timeout(500)]


def tops_in(output: str) -> set[str]:
    return set(re.findall(r"TOP \d+ \S+", output))


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    @functools.cache
    def tops(kind: str) -> set[str]:
        (work := tmp_path_factory.mktemp("plain") / "work").mkdir()
        with contextlib.chdir(work):
            return tops_in(torchrun(SCRIPT, kind, timeout=300))

    return tops


def job(home: Path, name: str, kind: str):
    (work := home / "work").mkdir(exist_ok=True)
    options, prefix = ("--nproc-per-node", "2", "--auto-resume"), ("env", "--chdir", str(work))
    return standalone(home / name, *options, script=SCRIPT, arguments=(kind,), prefix=prefix, quiet=False)


def stop_and_resume(home: Path, kind: str) -> tuple[str, str]:
    """Returns the terminals of a job that gets SIGTERM in its third epoch, and of the job that continues it."""
    (home / "wait").touch()
    with job(home, "first", kind) as run:
        wait_for("the third epoch", (home / "reached").exists, 200)
        run.process.terminate()
        wait_for("the stop to begin", lambda: "SIGTERM" in run.text(), 100)
        (home / "wait").unlink()
        assert run.finish(100) == 143, run.text()
        first = run.text()
    with job(home, "second", kind) as run:
        assert run.finish(300) == 0, run.text()
        return first, " ".join(run.text().split())


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_the_top_has_its_first_weights_and_no_step_is_lost(tmp_path, plain, kind):
    first, second = stop_and_resume(tmp_path, kind)
    assert "no finished step is lost" in first
    assert "identical" in second
    assert "falls back" not in second
    assert tops_in(second) == {top for top in plain(kind) if top.startswith(("TOP 2", "TOP 3"))}


def test_an_obstacle_leads_both_ranks_to_the_anchor(tmp_path, plain):
    (tmp_path / "obstacle").touch()
    first, second = stop_and_resume(tmp_path, "ddp")
    assert "the next job may repeat steps" in first
    assert "no finished step is lost" not in first
    assert re.search("falls back to the start of the epoch at step (12|24)", second), second
    assert "identical" in second
    assert tops_in(first) | tops_in(second) == plain("ddp")
