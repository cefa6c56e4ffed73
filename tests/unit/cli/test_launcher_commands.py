"""What ``seamark run`` takes for a command that starts its own ranks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from seamarkd.cli.main import cli
from seamarkd.cli.run.launchers import is_program


@pytest.mark.parametrize(
    ("name", "text", "mode", "expected"),
    [
        ("run.sh", "#!/bin/sh\n", 0o755, True),
        ("run.sh", "#!/bin/sh\n", 0o644, False),
        ("train", "#!/usr/bin/env python3\n", 0o755, False),
        ("train", "import torch\n", 0o755, False),
        ("train.py", "#!/usr/bin/env -S uv run\n", 0o755, False),
    ],
)
def test_a_file_that_python_could_run_stays_a_script(tmp_path: Path, name, text, mode, expected) -> None:
    (file := tmp_path / name).write_text(text)
    file.chmod(mode)
    assert is_program(str(file)) is expected


def test_programs_in_the_path_and_python_itself_are_commands() -> None:
    assert [is_program(word) for word in ("sh", sys.executable, "no-such-program")] == [True, True, False]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("run --standalone --nproc-per-node 2 -- sh run.sh", "--nproc-per-node: sh is a command"),
        ("run --standalone --gpu-binding single sh run.sh", "--gpu-binding: sh is a command"),
        ("verify --nproc-per-node 2 -- sh run.sh", "--nproc-per-node: sh is a command"),
    ],
)
def test_what_does_not_fit_a_command_is_refused(words: str, text: str) -> None:
    found = CliRunner().invoke(cli, words.split())
    assert (bool(found.exit_code), text in found.output) == (True, True), found.output
