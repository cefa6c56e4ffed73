"""A rank has state that no snapshot holds, and the two hosts share nothing but a bucket."""

import contextlib

import pytest

from support.machines import can_have_machines
from support.requirements import require
from support.spot_machines import HOSTS, Machine, as_host, job_of_two_hosts, result_in, run_under_torchrun

SCRIPT = """\
import ctypes, hashlib, os, time, torch
import torch.distributed as dist

libc = ctypes.CDLL(None)
libc.srand48(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
os.makedirs("out", exist_ok=True)
for step in range(1, 201):
    scale = libc.lrand48() / 2**30 if rank else 1
    optimizer.zero_grad()
    loss = scale * model(torch.randn(4, 4)).square().mean()
    loss.backward()
    optimizer.step()
    with open(f"out/losses-{rank}.txt", "a") as log:
        print(step, loss.item(), file=log)
    print(f"STEP {step} of {os.getpid()}", flush=True)
    time.sleep(0.2 * os.path.exists(f"{__file__}.slow"))
print("RESULT", hashlib.md5(repr(model.module.weight.tolist()).encode()).hexdigest(), flush=True)
dist.destroy_process_group()
"""


@contextlib.contextmanager
def two_machines(place, bucket, script):
    job = job_of_two_hosts()
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Machine(bucket, script=(script,), **as_host(host, job, place))) for host in HOSTS]


@pytest.mark.long
@pytest.mark.timeout(400)
def test_new_machines_replay_the_run_with_its_files(tmp_path, bucket, s3, monkeypatch):
    refusal = can_have_machines()
    require(not refusal, refusal)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    plain = result_in(run_under_torchrun(tmp_path / "plain", script))
    slow = tmp_path / "train.py.slow"
    slow.touch()
    with two_machines(tmp_path, bucket, script) as machines:
        machines[0].train(20)
        for machine in machines:
            machine.job.terminate()
        assert [machine.job.wait(90) for machine in machines] == [143, 143], machines[0].text
    slow.unlink()
    with two_machines(tmp_path, bucket, script) as machines:
        assert machines[0].finish() == plain
        assert machines[1].job.wait(90) == 0, machines[1].text
        assert machines[0].text.count("the run falls back to a replay from step 0") == 1
        assert "warning" not in machines[0].text
        for host, machine in enumerate(machines):
            files = {path.name: path.read_text().splitlines() for path in (machine.home / "work/out").iterdir()}
            expected = {
                path.name: path.read_text().splitlines() for path in (tmp_path / f"plain/{host}/work/out").iterdir()
            }
            assert files == expected
