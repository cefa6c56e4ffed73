"""The code after a custom loop runs while the final checkpoint is written. The bucket holds that write back."""

import contextlib
import os
import re
import signal
import threading

import pytest
import torch

from seamark._storage.catalog import steps_in, trainings_in
from support.proofs import size
from support.spot_machines import Machine

pytestmark = pytest.mark.timeout(600)

SCRIPT = """\
import os, sys, time, torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
model.table = torch.nn.Parameter(torch.zeros(5 << 20))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 1000 if "break" in sys.argv else 13):
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    model.table.data += 1
    optimizer.step()
    print(f"STEP {step} of {os.getpid()}", flush=True)
    time.sleep(0.1)
    if step == 12 and "break" in sys.argv:
        break
print("TABLE", model.table.mean().item(), flush=True)
model.table.data.zero_()
dist.destroy_process_group()
os.chdir("/")
print(f"AFTER the loop of {os.getpid()}", flush=True)
if "_exit" in sys.argv:
    os._exit(0)
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    return tmp_path / "train.py"


@contextlib.contextmanager
def final_write_held(s3):
    may_write = threading.Event()

    def hold(method, path):
        if method == "PUT" and "/final-1/chunks/" in path:
            may_write.wait()

    s3.fault = hold
    try:
        yield
    finally:
        may_write.set()


def after_loop(machine):
    """Returns the processes that have run the code after the loop."""
    return [*map(int, re.findall(r"AFTER the loop of (\d+)", machine.text))]


def check_final_state(machine, bucket, tmp_path):
    assert set(re.findall(r"TABLE (\S+)", machine.text)) == {"12.0"}
    assert "not saved" not in machine.text
    (final,) = (each for each in trainings_in(bucket) if each.endswith("/final-1"))
    assert [(saved.step, saved.is_complete) for saved in steps_in(final)] == [(12, True)]
    machine.seamark("checkpoints", "export", final, str(tmp_path / "weights.pt"))
    assert torch.load(tmp_path / "weights.pt")["table"].unique().tolist() == [12.0]


@pytest.mark.proof
@pytest.mark.parametrize("ending", size(["break"], ["return", "break", "_exit"]))
def test_the_script_goes_on_and_the_job_ends_with_the_state_of_the_last_step(bucket, s3, script, tmp_path, ending):
    with contextlib.ExitStack() as stack:
        with final_write_held(s3):
            machine = stack.enter_context(Machine(bucket, script=(script, ending), every=None))
            machine.wait(lambda: len(after_loop(machine)) == 2)
        assert machine.job.wait(120) == 0, machine.text
        check_final_state(machine, bucket, tmp_path)
        if ending == "break":
            (loop,) = (each for each in trainings_in(bucket) if each.endswith("/loop-1"))
            assert [saved.is_complete for saved in steps_in(loop)] == [True]


@pytest.mark.long
def test_a_kill_during_the_write_has_it_repeated(bucket, s3, script, tmp_path):
    with contextlib.ExitStack() as stack:
        with final_write_held(s3):
            machine = stack.enter_context(Machine(bucket, script=(script,), every=None))
            machine.wait(lambda: len(after_loop(machine)) == 2)
            os.kill(after_loop(machine)[0], signal.SIGKILL)
            machine.wait(lambda: len(after_loop(machine)) == 4)
        assert machine.job.wait(120) == 0, machine.text
        check_final_state(machine, bucket, tmp_path)


@pytest.mark.long
def test_a_machine_that_is_lost_during_the_write_leaves_the_run_unfinished(bucket, s3, script, tmp_path):
    with final_write_held(s3), Machine(bucket, script=(script,)) as machine:
        machine.wait(lambda: len(after_loop(machine)) == 2)
    with Machine(bucket, "--skip-if-finished", script=(script,)) as machine:
        assert machine.job.wait(120) == 0, machine.text
        check_final_state(machine, bucket, tmp_path)


@pytest.mark.long
def test_without_room_for_a_copy_the_script_waits(bucket, s3, script, tmp_path):
    seen = []
    with Machine(bucket, "--env=SEAMARK_SNAPSHOT_MEGABYTES=1", script=(script,), ranks=1, every=None) as machine:
        s3.fault = lambda method, path: (
            seen.append(after_loop(machine)) if "/final-1/chunks/" in path and method == "PUT" else None
        )
        assert machine.job.wait(180) == 0, machine.text
        check_final_state(machine, bucket, tmp_path)
    assert seen
    assert not any(seen)
