"""An event gets one line however many ranks have it, and its paths open from the user's shell."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.standalone import SEAMARK

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SCRIPT = """
import numpy, os, sys, torch, torch.distributed as dist
os.makedirs("runs/a", exist_ok=True)
os.chdir("runs/a")
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
log = numpy.memmap(f"log{dist.get_rank()}.dat", float, "w+", shape=1 << 20)
for step in range(20):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    log[step] = 1; log.flush()
    if step == 15 and "fails" in sys.argv:
        dist.barrier()
        raise ValueError("bad label")
"""
TWO_RANKS = ("--nproc-per-node", "2")
LAUNCHER = ("--", str(Path(sys.executable).with_name("torchrun")), "--standalone", *TWO_RANKS)


def printed(home, *words):
    (home / "src").mkdir(exist_ok=True)
    (home / "src/train.py").write_text(SCRIPT)
    env = os.environ | {"XDG_STATE_HOME": str(home / "state")}
    command = [*SEAMARK, *words]
    return subprocess.run(
        command, cwd=home, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ).stdout


def run(home, *words):
    return printed(home, "run", "--standalone", "--auto-resume", "--max-restarts", "0", *words)


@pytest.mark.parametrize(
    "ranks", [TWO_RANKS, pytest.param(LAUNCHER, marks=pytest.mark.long)], ids=["own ranks", "launcher"]
)
def test_the_ranks_share_a_note_about_their_files(tmp_path, ranks):
    terminal = run(tmp_path, *ranks, "src/train.py")
    assert "attached to the loop at src/train.py:9, and saves to _seamark-" in terminal
    for text in (terminal, printed(tmp_path, "why")):
        assert len(re.findall(r"lack runs/a/log\d\.dat, which training changes in place", text)) == 1, text


@pytest.mark.long
def test_an_exception_on_all_ranks_is_printed_once_and_the_advice_names_its_state(tmp_path):
    terminal = run(tmp_path, *TWO_RANKS, "src/train.py", "fails")
    assert len(re.findall(r"^\[rank\d\]: ValueError: bad label", terminal, re.MULTILINE)) == 1, terminal
    run(tmp_path, *TWO_RANKS, "src/train.py")
    (advised,) = re.findall(r"--resume-from (\S+)", printed(tmp_path, "why"))
    assert (tmp_path / advised).is_dir()
