"""The lines that a program or a worker of the job appends to a log are there once."""

import os
import subprocess

import pytest

from support.standalone import SEAMARK
from support.trials import KILLED, read, write

MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
ECHO = "f'echo step {4 * epoch + step} >> log.txt'"
STEPS = [f"step {n}" for n in range(12)]


@pytest.mark.parametrize("rare", [False, True], ids=["from a snapshot", "from an early one"])
@pytest.mark.parametrize("call", [f"os.system({ECHO})", f"subprocess.run({ECHO}, shell=True)"], ids=["system", "run"])
def test_the_lines_of_a_shell_are_there_once_and_the_users_stay(trial, tmp_path, script, call, rare):
    write(script, "import subprocess", step=f"{call}; {MOMENT}")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=18, rare=rare) == KILLED
    with open(out / "log.txt", "a") as log:
        print("a remark", file=log)
    assert trial(out, script, rare=rare) == 0
    lines = read(out, "log.txt").splitlines()
    lines.remove("a remark")
    assert lines == STEPS, read(out)
    assert not list(out.glob("log.txt.*"))


@pytest.mark.long
@pytest.mark.parametrize("kills", [(3,), (6, 3), (18, 9)], ids=str)
@pytest.mark.parametrize(
    ("set_up", "step"),
    [
        ("", f"os.system({ECHO})"),
        ("os.system('echo begins >> log.txt')", f"os.system({ECHO})"),
        ("Path('log.txt').write_text('begins\\n')", f"os.system({ECHO})"),
        (
            "log = open('log.txt', 'a'); Path('../add.sh').write_text('echo added $1 >> log.txt')",
            "print('step', step, file=log, flush=True); os.system(f'sh ../add.sh {step}')",
        ),
    ],
    ids=["only the steps", "also the setup", "after a header", "a script beside the rank"],
)
def test_a_log_of_programs_equals_that_of_plain_python(trial, tmp_path, script, set_up, step, kills):
    write(script, set_up, step=f"{step}; {MOMENT}")
    plain, out = tmp_path / "plain", tmp_path / "run"
    assert trial(plain, script, resumes=False) == 0
    assert [trial(out, script, kill_at=moment) for moment in (*kills, 0)] == [KILLED] * len(kills) + [0]
    assert read(out, "log.txt") == read(plain, "log.txt"), read(out)
    assert not list(out.glob("log.txt.*"))


def test_the_lines_of_a_program_that_is_killed_with_the_job_are_there_once(trial, tmp_path, script):
    kill = "'; kill -9 0' * ('FAULT' in os.environ and (epoch, step) == (1, 1))"
    write(script, step=f"os.system({ECHO} + {kill})")
    out = tmp_path / "run"
    assert [trial(out, script, variables={"FAULT": "1"}), trial(out, script)] == [KILLED, 0]
    assert read(out, "log.txt").splitlines() == STEPS, read(out)
    assert not list(out.glob("log.txt.*"))


def test_a_line_that_another_writer_adds_while_a_program_runs_stays(trial, tmp_path, script):
    out = tmp_path / "run"
    out.mkdir()
    for name in ("waits", "done"):
        os.mkfifo(out / name)
    wait = "'FAULT' in os.environ and (epoch, step) == (1, 1) and os.system(': > waits; : < done')"
    write(script, step=f"os.system({ECHO}); {wait}; {MOMENT}")
    with subprocess.Popen(": < waits; echo a remark >> log.txt; : > done", shell=True, cwd=out) as other:
        code = trial(out, script, kill_at=18, variables={"FAULT": "1"})
        other.kill()
    assert [code, trial(out, script)] == [KILLED, 0]
    assert read(out, "log.txt").splitlines() == [*STEPS[:5], "a remark", *STEPS[5:]], read(out)


WITH_WORKER = """\
import multiprocessing, os, sys

def add(n):
    with open("log.txt", "a") as log:
        print("step", n, file=log)

if __name__ == "__main__":
    import torch
    from parts import build, update

    pool = multiprocessing.get_context(sys.argv[1]).Pool(1)
    model, optimizer = build()
    for step in range(12):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        pool.apply(add, (step,))
        if step == 5 and os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
            os.kill(os.getpid(), 9)
        torch.no_grad()(model[0])(torch.ones(4))
    pool.close()
    pool.join()
"""


@pytest.mark.long
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_the_lines_of_a_worker_are_there_once(trial, tmp_path, script, method):
    script.write_text(WITH_WORKER)
    out = tmp_path / "run"
    assert [trial(out, script, method, kill_at=18), trial(out, script, method)] == [KILLED, 0], read(out)
    assert read(out, "log.txt").splitlines() == STEPS, read(out)


@pytest.mark.long
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_the_lines_of_a_worker_that_has_the_hooks_of_a_rank_are_there_once(tmp_path, script, method):
    script.write_text(WITH_WORKER)
    command = [*SEAMARK, "run", "--auto-resume", "--max-restarts", "1", "train.py", method]
    job = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert job.returncode == 0, job.stderr
    assert "resumed from step" in job.stdout + job.stderr
    assert read(tmp_path, "log.txt").splitlines() == STEPS, job.stderr


@pytest.mark.long
def test_the_lines_that_two_ranks_echo_are_there_once(tmp_path, script):
    set_up = "import torch.distributed as dist; dist.init_process_group('gloo')"
    kill = "(epoch, step) == (1, 1) and os.environ['TORCHELASTIC_RESTART_COUNT'] == '0' and os.kill(os.getpid(), 9)"
    write(script, set_up, step=f"dist.barrier(); os.system({ECHO}); dist.barrier(); {kill}")
    command = [*SEAMARK, "run", "--auto-resume", "--nproc-per-node", "2", "--max-restarts", "1", "train.py"]
    job = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert job.returncode == 0, job.stderr
    assert read(tmp_path, "log.txt").splitlines() == [line for line in STEPS for _ in range(2)], job.stderr
