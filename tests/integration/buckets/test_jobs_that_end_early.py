"""Jobs that end before their loop, on a new machine that has only the checkpoint directory of an earlier one."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.spot_machines import Machine, saved_steps

pytestmark = pytest.mark.timeout(400)
NOTE = "it's $(touch ran)\n\t\x1b[2J !x"
SCRIPT = """
import os, time
print("SETUP", flush=True)
time.sleep(float(os.environ.get("SETUP", 0)))
import torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
def train():
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    print("STEP", step, "", flush=True)
    time.sleep(0.1 * os.path.exists(os.environ["NODE_HOLD"]))
"""
LOOP = "for step in range(400):\n    train()\n"
SLOW_SETUP = ("--env", "SETUP=300")


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + LOOP)
    return tmp_path / "train.py"


def preempted_at(location, *script):
    with Machine(location, script=script, ranks=1, every=None) as machine:
        machine.train(3)
        machine.preempt()
    return saved_steps(location)[-1].step


@pytest.mark.long
def test_a_job_that_is_stopped_in_its_setup_names_the_step_in_a_bucket(s3, bucket, script):
    step = preempted_at(bucket, script)
    with Machine(bucket, *SLOW_SETUP, script=(script,), ranks=1, every=None) as machine:
        machine.wait(lambda: "SETUP" in machine.text)
        machine.preempt()
        assert f"the newest saved state is step {step} in {bucket}/" in machine.text
        assert machine.text.splitlines()[-1].startswith("to resume, run")
    s3.fault = lambda *_: 502
    with Machine(bucket, "--verbose", script=(script,), ranks=1, every=None) as machine:
        machine.wait(lambda: "rank 0 pid" in machine.text)
        machine.preempt()
        assert f"not known whether {bucket} has a checkpoint" in machine.text.splitlines()[-1]


@pytest.mark.long
def test_a_tracked_job_that_is_stopped_at_once_names_the_step(tmp_path):
    loop = "run = seamark.track(os.environ['SEAMARK_CHECKPOINT_DIR'], model=model, optimizer=optimizer)\n"
    (script := tmp_path / "train.py").write_text(f"{SCRIPT}import seamark\n{loop}{LOOP.replace('range', 'run.steps')}")
    location = str(tmp_path / "saves")
    with Machine(location, script=(script,), ranks=1, every=None, mode=()) as machine:
        machine.train(3)
        machine.preempt()
    with Machine(location, "--verbose", *SLOW_SETUP, script=(script,), ranks=1, every=None, mode=()) as machine:
        machine.wait(lambda: "job train-" in machine.text)
        machine.preempt()
        assert f"the newest saved state is step {saved_steps(location)[-1].step} in {location}\n" in machine.text


@pytest.mark.parametrize("which", ["as it was", pytest.param("with this job's arguments", marks=pytest.mark.long)])
def test_the_commands_for_a_run_with_other_arguments_continue_it(tmp_path, script, which):
    location = str(tmp_path / "the saves")
    step = preempted_at(location, script, "--note", NOTE, "--size", "1")
    with Machine(location, "--verbose", script=(script, "--note", NOTE, "--size", "2"), ranks=1, every=None) as machine:
        machine.wait(lambda: "job train-" in machine.text)
        machine.job.terminate()
        machine.job.wait(90)
        assert f"unfinished run at step {step} " in machine.text.splitlines()[0]
        printed = re.search(f"^  to continue it {which}: (.*)", machine.text, re.MULTILINE)[1]
        (machine.home / "hold").unlink()
        env = machine.env | {"PATH": f"{Path(sys.executable).parent}:{machine.env['PATH']}"}
        done = subprocess.run(["bash", "-c", printed], cwd=machine.home, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert f"from step {step}" in done.stderr
        assert "STEP 0 " not in done.stdout
        assert not (machine.home / "ran").exists()


@pytest.mark.long
def test_a_run_with_other_arguments_is_named_once(tmp_path, script):
    location = str(tmp_path / "saves")
    preempted_at(location, script, "--note", "first")
    with Machine(location, script=(script, "--note", "second"), ranks=1, every=None) as machine:
        machine.wait(lambda: "auto-resume is attached" in machine.text)
        machine.preempt()
        assert machine.text.count("with other arguments") == 1, machine.text
