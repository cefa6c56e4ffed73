"""The script saves its own checkpoints to the disk that has Seamark's, and room is short."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.full_disks import Disk, disk_of
from support.standalone import Run, standalone, torchrun, wait_for

SCRIPT = PROGRAMS / "own_loops" / "with_own_checkpoint.py"
CHECKPOINT_KIB = 1_550


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    home = tmp_path_factory.mktemp("plain")
    torchrun(SCRIPT, str(home), str(home), ranks=1)
    return (home / "result").read_text()


@contextmanager
def training(home: Path, disk: Disk, save_every: str, ranks: int = 1) -> Iterator[Run]:
    options = ("--auto-resume", "--nproc-per-node", str(ranks), "--checkpoint-dir", str(disk.place))
    options += ("--env", f"SEAMARK_SAVE_EVERY={save_every}", "--env", "SEAMARK_MAX_OVERHEAD=none")
    options += ("--env", "SEAMARK_SAVE_TIMEOUT=5", "--no-copy-outputs")
    more = {"script": SCRIPT, "arguments": (str(disk.place), str(home)), "prefix": disk.prefix, "quiet": False}
    with standalone(home / "job", *options, **more) as run:
        yield run


def reach(run: Run, step: int) -> None:
    wait_for(f"step {step}", lambda: f"before step {step};" in run.text() or run.check_alive(), 200)


@pytest.mark.parametrize(
    ("checkpoints", "said"),
    [
        pytest.param(5.4, "keeps 2 of its", marks=pytest.mark.long),
        (3.4, "keeps 1 of its"),
        pytest.param(2.4, "no space", marks=pytest.mark.long),
    ],
)
def test_a_disk_that_suffices_for_the_script_suffices_with_seamark(
    tmp_path: Path, undisturbed: str, checkpoints: float, said: str
) -> None:
    size = f"{checkpoints * CHECKPOINT_KIB:.0f}k"
    with disk_of(tmp_path / "d", size) as disk, training(tmp_path, disk, "0") as run:
        assert run.finish(200) == 0, run.text()
        assert said in run.text(), run.text()
        assert " s, no restart" in run.text(), run.text()
    assert (tmp_path / "result").read_text() == undisturbed


@pytest.mark.long
def test_checkpoints_give_way_when_another_program_fills_the_disk(tmp_path: Path, undisturbed: str) -> None:
    (hold := tmp_path / "hold-11").touch()
    with disk_of(tmp_path / "d", "30m") as disk, training(tmp_path, disk, "0") as run:
        reach(run, 11)
        disk.fill()
        hold.unlink()
        assert run.finish(200) == 0, run.text()
        assert "keeps fewer checkpoints" in run.text(), run.text()
        assert " s, no restart" in run.text(), run.text()
        assert (disk.view / "filling/blocks").exists()
    assert (tmp_path / "result").read_text() == undisturbed


@pytest.mark.long
def test_a_run_that_began_on_a_full_disk_resumes_from_a_later_checkpoint(tmp_path: Path, undisturbed: str) -> None:
    for step in (1, 5):
        (tmp_path / f"hold-{step}").touch()
    with disk_of(tmp_path / "d", "30m") as disk:
        disk.fill()
        with training(tmp_path, disk, "never") as run:
            reach(run, 1)
            disk.free()
            (tmp_path / "hold-1").unlink()
            reach(run, 5)
            run.process.terminate()
            assert run.finish() == 143, run.text()
        (tmp_path / "hold-5").unlink()
        with training(tmp_path, disk, "never") as run:
            assert run.finish(200) == 0, run.text()
            assert "before step 0;" not in run.text(), run.text()
    assert (tmp_path / "result").read_text() == undisturbed


@pytest.mark.long
def test_a_failed_save_leaves_nothing_that_hides_the_scripts_checkpoint(tmp_path: Path, undisturbed: str) -> None:
    (hold := tmp_path / "hold-14").touch()
    with disk_of(tmp_path / "d", "30m") as disk:
        with training(tmp_path, disk, "never") as run:
            reach(run, 14)
            disk.fill()
            hold.unlink()
            assert run.finish(200) == 1, run.text()
            assert f"{disk.place.name}, because that disk is full" in run.text()
        assert not list(disk.view.glob("_seamark*/loop-1/snapshot_*"))
        disk.free()
        with training(tmp_path, disk, "never") as run:
            assert run.finish(200) == 0, run.text()
            assert "begins at 12" in run.text(), run.text()
            assert "begins at 0" not in run.text(), run.text()
    assert (tmp_path / "result").read_text() == undisturbed


@pytest.mark.long
def test_a_state_that_lacks_a_rank_gives_way_to_the_scripts_checkpoint(tmp_path: Path) -> None:
    (hold := tmp_path / "hold-14").touch()
    with disk_of(tmp_path / "d", "30m") as disk:
        with training(tmp_path, disk, "never", ranks=2) as run:
            reach(run, 14)
            run.process.terminate()
            assert run.finish() == 143, run.text()
        # The snapshot before the newest one may be saved too.
        for share in list(disk.view.glob("*/loop-1/*/rank-1.*")):
            share.unlink()
        hold.unlink()
        with training(tmp_path, disk, "never", ranks=2) as run:
            assert run.finish(200) == 0, run.text()
            assert "begins at 12" in run.text(), run.text()
            assert "before step 0;" not in run.text(), run.text()
            assert re.search(r"can then load its own \S*/own.pth", run.text()), run.text()
