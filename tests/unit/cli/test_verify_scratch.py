"""Which of the user's files a run of ``seamark verify`` sees."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from seamarkd.cli.verify.scratch import Scratch

FILES = {"train_1.py", "train_2.py", "ckpt_90.pt", "ckpt_100.pt", "data/a.bin", "out/run/last.pt", "out/config.yaml"}


@pytest.fixture
def scratch(tmp_path: Path) -> Scratch:
    project = tmp_path / "project"
    for name in FILES:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("mine")
    made = Scratch(tmp_path / "root", project, (), (), project / "train_1.py")
    made.build()
    return made


def hidden(scratch: Scratch, outputs: set[Path]) -> set[str]:
    scratch.outputs |= outputs
    shutil.rmtree(scratch.root)
    scratch.build()
    return {name for name in FILES if not scratch.inside(scratch.cwd / name).exists()}


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("out/run/new/best.pt", {"out/run/last.pt"}),
        ("out/log.txt", {"out/run/last.pt", "out/config.yaml"}),
        ("ckpt_100.pt", {"ckpt_90.pt", "ckpt_100.pt"}),
    ],
)
def test_the_files_where_the_script_writes_are_left_out_of_the_scratch_directory(
    scratch: Scratch, written: str, expected: set[str]
) -> None:
    outputs = scratch.output_for(str(scratch.inside(scratch.cwd / written)))
    assert scratch.output_for(str(scratch.cwd / written)) == outputs, "the script may resolve the link"
    assert hidden(scratch, outputs) == expected
    assert scratch.output_for(str(scratch.cwd / written)) == set(), "if it writes there again, the path is absolute"


def test_a_new_file_shows_which_old_ones_are_checkpoints(scratch: Scratch) -> None:
    assert scratch.overlooked() == set()
    scratch.inside(scratch.cwd / "ckpt_105.pt").touch()
    assert hidden(scratch, scratch.overlooked()) == {"ckpt_90.pt", "ckpt_100.pt"}


def test_paths_that_the_script_derives_from_its_own_stay_inside(scratch: Scratch) -> None:
    assert scratch.inside(scratch.cwd / "train_1.py").resolve().is_relative_to(scratch.root)
