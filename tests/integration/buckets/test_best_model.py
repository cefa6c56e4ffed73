"""A Trainer on two hosts loses all its machines again and again, and still ends with its best model and its logs."""

import contextlib
import os
import re
import subprocess

import pytest

from recipes.trees import tree_of
from seamark._auto.record.names import OUTPUTS
from seamark._auto.sync.lists import DATA
from support.checkout import PROGRAMS
from support.machines import can_have_machines
from support.requirements import require
from support.spot_machines import HOSTS, Machine, as_host, job_of_two_hosts, run_under_torchrun, saved_steps
from support.standalone import SEAMARK

SCRIPT = PROGRAMS / "unchanged/best_model.py"
PRELOAD = "--preload=numpy,torch,torch._dynamo,transformers.trainer,torch.utils.tensorboard"
pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@contextlib.contextmanager
def two_machines(place, bucket):
    """Starts the job on new machines. Leaving the block is the loss of both."""
    job = job_of_two_hosts()
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(Machine(bucket, PRELOAD, script=(SCRIPT,), every="3", **as_host(host, job, place)))
            for host in HOSTS
        ]


def last_saved(bucket):
    # The job may delete an old checkpoint while it is listed.
    with contextlib.suppress(FileNotFoundError):
        return max((saved.step for saved in saved_steps(bucket)), default=0)
    return 0


def interrupt_an_upload(machine, s3):
    """Lets one more chunk of the outputs arrive, and nothing after it."""
    arrived, refused = [], []

    def fault(method, path):
        if method == "PUT" and arrived:
            refused.append(path)
            return 503
        if method == "PUT" and re.search(rf"/{OUTPUTS}/.*/{DATA}/", path):
            arrived.append(path)
        return None

    s3.fault = fault
    machine.wait(lambda: len(refused) > 3)


def best_in(terminal):
    step, loss = re.search(r"BEST (\d+) with (\S+)", terminal).groups()
    return int(step), loss


def test_the_best_model_and_the_logs_are_those_of_torchrun(s3, bucket, tmp_path, monkeypatch):
    require(not (why := can_have_machines()), why)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    best_step, _ = best = best_in(run_under_torchrun(tmp_path, SCRIPT))
    assert best_step <= 40, "the best model has to be from the first machines"
    saved = 0
    for how in ("at once", "in an upload", "with notice"):
        with two_machines(tmp_path, bucket) as (first, second):
            assert first.wait(first.steps, 300)[0] == saved + 1
            first.wait(lambda saved=saved: last_saved(bucket) > max(saved, best_step) + 10, 300)
            if how == "in an upload":
                interrupt_an_upload(first, s3)
            elif how == "with notice":
                second.job.terminate()
                first.preempt()
                assert second.job.wait(90) == 143, second.text
        s3.fault = lambda *_: None
        saved = last_saved(bucket)
    with two_machines(tmp_path, bucket) as machines:
        for machine in machines:
            (machine.home / "hold").unlink()
        assert [machine.job.wait(300) for machine in machines] == [0, 0], machines[0].text
        assert machines[0].steps()[0] == saved + 1
        for host, machine in enumerate(machines):
            assert best_in(machine.text) == best
            assert tree_of(machine.home) == tree_of(tmp_path / str(host))
    # The machines of the end are gone too.
    download = [*SEAMARK, "checkpoints", "download", bucket, tmp_path / "downloaded/work"]
    subprocess.run(download, env=os.environ | {"XDG_STATE_HOME": str(tmp_path / "downloaded")}, check=True)
    wanted, found = tree_of(tmp_path / "0"), tree_of(tmp_path / "downloaded")
    assert {"final/model.safetensors", "out/runs/TIME"} <= wanted.keys()
    assert {path: found.get(path) for path in wanted} == wanted
