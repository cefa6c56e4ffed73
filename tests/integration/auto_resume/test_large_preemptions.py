"""After SIGTERM, a large state is written once, and the next job ends as under torchrun."""

import contextlib
import re
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.standalone import standalone, torchrun, wait_for

SCRIPT = PROGRAMS / "own_loops/large_state.py"
pytestmark = pytest.mark.timeout(500)


def result_in(output: str) -> str:
    (result,) = re.findall("RESULT.*", output)
    return result


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    (work := tmp_path_factory.mktemp("plain") / "work").mkdir()
    with contextlib.chdir(work):
        return result_in(torchrun(SCRIPT, timeout=300))


def job(home: Path, name: str, *variables: str):
    (work := home / "work").mkdir(exist_ok=True)
    options, prefix = ("--nproc-per-node", "2", "--auto-resume"), ("env", "--chdir", str(work), *variables)
    return standalone(home / name, *options, script=SCRIPT, prefix=prefix, quiet=False)


def saved(home: Path, pattern: str) -> list[Path]:
    return list(home.glob(f"work/_seamark-*/loop-1/{pattern}"))


def resume(home: Path, plain: str) -> str:
    with job(home, "second") as run:
        assert run.finish(300) == 0, run.text()
        assert result_in(run.text()) == plain
        return run.text()


@pytest.mark.parametrize(
    ("setting", "emergency", "ordinary"), [("0", 1, 0), pytest.param("1", 0, 1, marks=pytest.mark.long)]
)
def test_sigterm_loses_no_step_and_writes_its_state_once(tmp_path, plain, setting, emergency, ordinary):
    with job(tmp_path, "first", f"SEAMARK_PLAIN_CHECKPOINTS={setting}") as run:
        wait_for("step 100", (tmp_path / "reached").exists, 200)
        run.process.terminate()
        assert run.finish(100) == 143
        assert "no finished step is lost" in run.text()
        step = int(re.search(r"the newest saved state is step (\d+)", run.text())[1])
    snapshots = saved(tmp_path, f"snapshot_{step:08d}_*")
    assert (len(snapshots), len(saved(tmp_path, "**/step_*.pt"))) == (emergency, ordinary)
    # The further one is the snapshot before it, for a job with an edit.
    assert len(saved(tmp_path, "snapshot_*")) == emergency + 1
    assert "identical" in resume(tmp_path, plain)


@pytest.mark.long
def test_the_writer_does_not_wait_for_ranks_that_evaluate(tmp_path, plain):
    (tmp_path / "evaluate").touch()
    with job(tmp_path, "first", "SEAMARK_SAVE_TIMEOUT=200") as run:
        wait_for("step 100", (tmp_path / "reached").exists, 200)
        run.process.terminate()
        wait_for("an older snapshot on the disk", lambda: len(saved(tmp_path, "snapshot_*/*.share")) == 2, 100)
        (tmp_path / "evaluate").unlink()
        assert run.finish(100) == 143
        assert "no finished step is lost" in run.text()
    resume(tmp_path, plain)
