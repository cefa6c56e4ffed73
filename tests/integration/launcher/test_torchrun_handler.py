"""``torchrun --rdzv-backend seamark``: the failures of a script that monitors itself reach the suite's lighthouse."""

from __future__ import annotations

import configparser
import re
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.runtime.job_ports import LOWEST, USUAL_LOWEST_EPHEMERAL
from support.checkout import ROOT
from support.suite import suite

pytestmark = pytest.mark.suite

SCRIPT = """
import os
from seamark.autorestart import fork_and_monitor

fork_and_monitor(restart_delay=0.1)
import torch.distributed as dist
import seamark


@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    print(f"MASTER_PORT={os.environ['MASTER_PORT']};", flush=True)
    dist.barrier()
    if call.iteration == 0 and call.state.rank == 1:
        raise ValueError("the third column is missing")


train()
"""
SETUP = ROOT / "setup.cfg"


def installed_entry_point(home: Path) -> Path:
    """A directory for PYTHONPATH in which torch finds the entry point, also if the checkout was installed before."""
    config = configparser.ConfigParser()
    config.read(SETUP)
    information = home / "handler-1.dist-info"
    information.mkdir()
    (information / "METADATA").write_text("Metadata-Version: 2.1\nName: handler\nVersion: 1\n")
    entry = config["options.entry_points"]["torchrun.handlers"].strip()
    (information / "entry_points.txt").write_text(f"[torchrun.handlers]\n{entry}\n")
    return home


def torchrun(home: Path, env: dict[str, str]) -> tuple[int, str]:
    """Its exit code and its output."""
    (home / "train.py").write_text(SCRIPT)
    options = ["--rdzv-backend", "seamark", "--rdzv-endpoint", "localhost:0", "--rdzv-id", "mine"]
    options += ["--log-dir", str(home / "logs")]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "--nproc-per-node", "2", str(home / "train.py")]
    with (home / "output").open("w") as output:
        process = subprocess.Popen(command, env=env, stdout=output, stderr=subprocess.STDOUT)
    try:
        code = process.wait(120.0)
    finally:
        # SIGTERM also ends its workers.
        process.terminate()
        process.wait()
    return code, (home / "output").read_text()


def test_the_lighthouse_of_the_suite_hears_of_a_failure_under_torchrun(tmp_path: Path) -> None:
    with suite(tmp_path, agents=1) as running:
        env = running.env | {"PYTHONPATH": str(installed_entry_point(tmp_path))}
        code, output = torchrun(tmp_path, env)
        assert code == 0, output
        assert "the third column is missing" in running.command("events", "--json")
    (port,) = set(re.findall(r"MASTER_PORT=(\d+);", output))
    assert LOWEST <= int(port) < USUAL_LOWEST_EPHEMERAL, "above, any socket of this host could have MASTER_PORT+2"
