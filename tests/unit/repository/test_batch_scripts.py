"""The example batch scripts requeue the right jobs, also if a signal comes just when the ranks end.

Slurm's commands are stand-ins here, because the real ones can't hit that moment. ``test_slurm.py`` runs the real ones.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import ROOT

ENDS_WITH_A_SIGNAL = 'sleep 0.02; kill -TERM "$PPID"; exit 143'
STAND_INS = {
    "slurm.sbatch": {"srun": ENDS_WITH_A_SIGNAL},
    "slurm_suite.sbatch": {"srun": "read -r _; echo 0; read -r _", "seamark": ENDS_WITH_A_SIGNAL},
}
JOBS = 20
"""Not every job hits the moment."""


def environment(directory: Path, commands: dict[str, str]) -> dict[str, str]:
    for name, text in {"scancel": "", "scontrol": 'echo "$@"', "seamark": "", **commands}.items():
        (directory / name).write_text(
            f'#!/bin/sh\n[ "$1" = --help ] && echo " --oom-kill-step[=0|1]" && exit\n[ "$1" = keys ] && exit\n{text}\n'
        )
        (directory / name).chmod(0o755)
    return {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "HOME": str(directory),
        "TMPDIR": str(directory),
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "n1",
        "SLURM_JOB_NUM_NODES": "1",
    }


@pytest.mark.parametrize("example", ["schedulers/srun.sbatch", "slurm_suite.sbatch"])
@pytest.mark.parametrize(("code", "restarts", "output"), [(2, 19, "requeue 7\n"), (2, 20, ""), (3, 0, "")])
def test_a_job_whose_bucket_is_unreachable_is_queued_again_up_to_a_limit(
    tmp_path: Path, example: str, code: int, restarts: int, output: str
) -> None:
    commands = {"squeue": "echo RUNNING", "srun": f"exit {code}", **STAND_INS.get(example, {})}
    env = environment(tmp_path, commands | {"seamark": f"exit {code}"}) | {"SLURM_RESTART_COUNT": str(restarts)}
    done = subprocess.run(["bash", ROOT / "examples" / example], env=env, capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode) == (output, code)


AFTER_A_KILL_FOR_MEMORY = """
case "$*" in *--oom-kill-step=0*) ;; *) exit 1 ;; esac
while [ "${1#--}" != "$1" ]; do shift; done
"$@"
exit 1
"""
"""An srun that runs its task, and then exits as it does if the kernel has killed any process of the step."""
COMMAND_WITH_CODE = """
import sys
from seamarkd.cli import main

main.cli.main = lambda **_: int(sys.argv[-1])
main.main()
"""


@pytest.mark.parametrize("example", ["schedulers/srun.sbatch", "slurm.sbatch"])
@pytest.mark.parametrize(("code", "output"), [(0, ""), (1, ""), (143, "requeue 7\n")])
def test_after_a_kill_for_memory_the_exit_code_of_the_tasks_counts(
    tmp_path: Path, example: str, code: int, output: str
) -> None:
    (tmp_path / "command.py").write_text(COMMAND_WITH_CODE)
    task = f'exec {sys.executable} {tmp_path}/command.py "$@"'
    commands = {"squeue": "echo RUNNING", "srun": AFTER_A_KILL_FOR_MEMORY, "seamark": task, "python": task}
    command = ["bash", str(ROOT / "examples" / example), str(code)]
    done = subprocess.run(command, env=environment(tmp_path, commands), capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode) == (output, code), done.stderr
    assert not list(tmp_path.glob(".seamark*"))


@pytest.mark.parametrize("example", STAND_INS)
def test_a_job_is_queued_again_if_sigterm_comes_as_its_ranks_end(tmp_path: Path, example: str) -> None:
    env = environment(tmp_path, {"squeue": "echo COMPLETING TimeLimit", **STAND_INS[example]})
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


def test_no_shipped_recipe_or_configuration_turns_authentication_off() -> None:
    files = [path for folder in ("examples", "conf") for path in (ROOT / folder).rglob("*") if path.is_file()]
    switch = re.compile(rb"--insecure|SEAMARK_\w*INSECURE|insecure\s*[=:]\s*true", re.IGNORECASE)
    assert [path for path in files if switch.search(path.read_bytes())] == []
