"""A script's files follow its run from one machine to the next."""

import os
import subprocess
import sys

import pytest

from support.checkout import PROGRAMS
from support.spot_machines import Machine, saved_steps

SCRIPT = PROGRAMS / "unchanged/with_outputs.py"


def outputs_in(home, out="out"):
    paths = [*home.glob("sample-*"), *home.glob("final.pt"), *(home / out).iterdir()]
    return {path.name: path.read_bytes() for path in paths}


@pytest.fixture(autouse=True)
def steps(monkeypatch):
    monkeypatch.setenv("STEPS", "300")


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    home = tmp_path_factory.mktemp("undisturbed")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--log-dir={home}/logs", "--nproc-per-node=2", SCRIPT]
    subprocess.run(command, cwd=home, env=os.environ | {"STEPS": "300"}, check=True, capture_output=True)
    return outputs_in(home)


@pytest.mark.timeout(600)
def test_the_last_machine_has_the_files_of_an_undisturbed_run(bucket, undisturbed):
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.wait(lambda: any(saved.step > 30 for saved in saved_steps(bucket)))
        assert machine.text.count("the files that the run writes below ./ are copied to s3://") == 1
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.train(12)
        machine.preempt()
        assert "resumes from step" not in machine.text
    with Machine(bucket, script=[SCRIPT]) as machine:
        machine.finish()
        assert machine.steps()[0] > 40
        assert outputs_in(machine.home) == undisturbed
        assert not any(words in machine.text for words in ("resumes from step", "twice", "incomplete", "other files"))
