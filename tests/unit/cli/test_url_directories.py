"""A URL that Seamark can't write to is refused, and no local folder is made for it."""

import subprocess
from pathlib import Path

import pytest

from seamark import checkpoints
from seamark._base.urls import url_problem
from support.standalone import SEAMARK


@pytest.mark.parametrize("option", ["--checkpoint-dir", "--log-dir", "--books", "--env=SEAMARK_CHECKPOINT_DIR"])
def test_the_command_refuses_it(option, tmp_path):
    command = [*SEAMARK, "run", "--standalone", f"{option}=hdfs://host/run", __file__]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 64
    assert "hdfs://... is " in done.stderr
    assert not list(tmp_path.iterdir())


def test_it_is_not_read_as_a_directory_without_checkpoints():
    with pytest.raises(ValueError, match="is a URL"):
        checkpoints.latest(Path("s3://bucket/run"))


@pytest.mark.parametrize("directory", ["", "runs/12:30/out", "/data/s3:/bucket", "lr:0.1/out"])
def test_a_colon_elsewhere_is_a_part_of_a_name(directory):
    assert url_problem(directory) == ""
