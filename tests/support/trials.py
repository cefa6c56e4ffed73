"""Runs small scripts under ``--auto-resume`` on one rank and without daemons, and kills them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import PROGRAMS

SCRIPTS = PROGRAMS / "own_loops"
KILLED, ABORTED = -9, 130
PLAIN_VERDICT = re.compile(r"seamark: resumed from step \d+; (checked .*: identical|not checked)(?!.*Not restored)")


@pytest.fixture(scope="module")
def trial():
    """Runs a script once, and returns its exit code."""
    command = [sys.executable, str(SCRIPTS / "trials.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:

        def run(directory: Path, *words: str | Path, **order) -> int:
            directory.mkdir(exist_ok=True)
            order |= {"directory": str(directory), "command": list(map(str, words))}
            print(json.dumps(order), file=server.stdin, flush=True)
            return int(server.stdout.readline())

        yield run


def read(directory: Path, name: str = "terminal") -> str:
    return (directory / name).read_text()


def notes(directory: Path) -> list[str]:
    usual = ("auto-resume is attached", "step ", "seamark: fast-forwarding to")
    lines = [line for line in read(directory).splitlines() if not PLAIN_VERDICT.match(line)]
    return [line for line in lines if not line.startswith(usual) and "Warning" not in line and not line.startswith(" ")]


SCRIPT = """\
import torch
from parts import build, finish, update

model, optimizer = build()
total = 0.0
for epoch in range(3):
    for step in range(4):
        total += update(optimizer, model(torch.randn(4, 4)).square().mean())
finish(model, total)
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    shutil.copy(SCRIPTS / "parts.py", tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    return tmp_path / "train.py"


def leave_on_disk(trial, out: Path, script: Path) -> Path:
    assert trial(out, script, kill_at=13) == KILLED
    assert trial(out, script, ends_job=True) == 0
    (out / "moments").unlink()
    (directory,) = out.glob("_seamark-*")
    return directory


IMPORTS = "import glob, json, os, shutil, signal, sys, tarfile, threading, time, uuid\nfrom pathlib import Path\n"


def write(script, set_up="", *, top="pass", step="pass", end="pass"):
    text = SCRIPT.replace("model, optimizer =", f"{IMPORTS}{set_up}\nmodel, optimizer =")
    text = text.replace("    for step", f"    {top}\n    for step")
    script.write_text(text.replace("finish(model,", f"        {step}\n    {end}\nfinish(model,"))


def tree(home):
    paths = (path for path in home.rglob("*") if path.name not in ("terminal", "moments"))
    return sorted(
        (re.sub(r"[0-9a-f]{10,}", "#", str(path.relative_to(home))), path.read_bytes() if path.is_file() else b"")
        for path in paths
    )


def check_same_tree(trial, home, script, kills=(13, 7)):
    """A kill, the end of the job, and a later job under another mount point."""
    assert trial(plain := home / "plain", script, resumes=False) == 0, read(plain)
    out = home / "first"
    assert [trial(out, script, kill_at=moment) for moment in kills] == [KILLED] * len(kills), read(out)
    assert trial(out, script, ends_job=True) == 0
    assert trial(out := out.rename(home / "moved"), script) == 0, read(out)
    assert tree(out) == tree(plain), read(out)
    assert read(out, "moments").count("u") <= 12 + 2 * len(kills)
    assert not [
        note
        for note in notes(out)
        if not re.match("the run keeps|seamark: the output|the training continues|an earlier run", note)
    ]
