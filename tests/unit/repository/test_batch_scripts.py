"""The example batch scripts keep the exit code of the ranks if a signal comes just when these end.

Slurm's commands are stand-ins here, because the real ones can't hit that moment. ``test_slurm.py`` runs the real ones.
"""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from support.checkout import ROOT

ENDS_WITH_A_SIGNAL = 'sleep 0.02; kill -TERM "$PPID"; exit 143'
STAND_INS = {
    "slurm.sbatch": {"srun": ENDS_WITH_A_SIGNAL},
    "slurm_suite.sbatch": {"srun": "echo 0; read -r _", "seamark": ENDS_WITH_A_SIGNAL},
}
JOBS = 20
"""Not every job hits the moment."""


@pytest.mark.parametrize("example", STAND_INS)
def test_a_job_is_queued_again_if_sigterm_comes_as_its_ranks_end(tmp_path: Path, example: str) -> None:
    commands = {"scancel": "", "squeue": "echo COMPLETING TimeLimit", "scontrol": 'echo "$@"', **STAND_INS[example]}
    for name, text in commands.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    env = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "n1",
        "SLURM_JOB_NUM_NODES": "1",
    }
    command = ["bash", str(ROOT / "examples" / example)]
    jobs = [subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True, process_group=0) for _ in range(JOBS)]
    try:
        ends = [(job.communicate(timeout=60)[0], job.returncode) for job in jobs]
    finally:
        for job in jobs:
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)
                job.communicate()
    assert ends == [("requeue 7\n", 143)] * JOBS
