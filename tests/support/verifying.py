"""Runs ``seamark verify`` as a user does, and checks that it leaves nothing behind."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from seamark._verifying.guard import has_landlock
from support.checkout import PROGRAMS
from support.standalone import SEAMARK, descendants_of, wait_for

TRAININGS = PROGRAMS / "trainings"
TWO_RANKS = ("--nproc-per-node", "2", "--steps", "24")


@contextmanager
def verifying(cwd: Path, *words: str | Path) -> Iterator[subprocess.Popen[str]]:
    """The running command; its standard output has both streams."""
    given = [*([] if has_landlock() else ["--without-landlock"]), *map(str, words)]
    with tempfile.TemporaryDirectory(prefix="seamark-") as temporary:
        env = {**os.environ, "TMPDIR": temporary, "XDG_RUNTIME_DIR": f"{temporary}/run"}
        command = [*SEAMARK, "verify", *given]
        with subprocess.Popen(
            command, cwd=cwd, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
        wait_for("the processes of the runs to end", lambda: not descendants_of(temporary), 20.0)
        if process.returncode == 0:
            assert not list(Path(temporary).glob("seamark-verify-*"))


def verify(cwd: Path, *words: str | Path) -> tuple[int, str]:
    """The exit code and the output."""
    with verifying(cwd, *words) as process:
        output, _ = process.communicate(timeout=390.0)
    return process.returncode, output


def check(cwd: Path, script: str, arguments: str, code: int, *sentences: str, options: tuple[str, ...] = ()) -> None:
    """One of the trainings ends with this exit code and these sentences, and writes nothing where it is started."""
    found, output = verify(cwd, *TWO_RANKS, *options, TRAININGS / script, *arguments.split())
    assert (found, [sentence for sentence in sentences if sentence not in output]) == (code, []), output
    assert not list(cwd.iterdir())
