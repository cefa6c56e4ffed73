"""A host is replaced before any checkpoint exists, and gets its state and its files from the other host's memory."""

import re

import pytest

from support.host_memories import whole_steps
from support.machines import can_have_machines
from support.requirements import require
from support.spot_machines import Machine, as_host, job_of_two_hosts, result_in, run_under_torchrun, saved_steps

SCRIPT = """\
import hashlib, os, time, torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
torch.manual_seed(1 + rank)
os.makedirs("out/samples", exist_ok=True)
with open("out/train.log", "w") as open_log:
    for step in range(1, 301):
        optimizer.zero_grad()
        loss = model(torch.randn(4, 4)).square().mean()
        loss.backward()
        optimizer.step()
        print(step, model.module.bias.item(), file=open_log)
        with open("out/loss.csv", "a") as log:
            print(step, loss.item(), file=log)
        if step == 3:
            torch.save(loss.item(), "out/best.pt")
        if step % 10 == 0:
            with open(f"out/samples/{step}.txt", "w") as sample:
                print(loss.item(), file=sample)
            if step > 20:
                os.remove(f"out/samples/{step - 20}.txt")
        print(f"STEP {step} of {os.getpid()}", flush=True)
        time.sleep(0.3 * os.path.exists(f"{__file__}.slow"))
result = model.module.weight.tolist()
print("RESULT", hashlib.md5(repr(result).encode()).hexdigest(), flush=True)
dist.destroy_process_group()
"""


def files_in(work):
    return {str(path.relative_to(work)): path.read_bytes() for path in (work / "out").rglob("*") if path.is_file()}


def newest_copy_on(machine):
    """The newest step of which this host has the snapshots of both ranks."""
    pid = int(re.findall(r"STEP \d+ of (\d+)", machine.text)[-1])
    return max(whole_steps(pid), default=0)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("storage", "lost"),
    [
        ("bucket", 1),
        pytest.param("directory", 1, marks=pytest.mark.long),
        pytest.param("bucket", 0, marks=pytest.mark.long),
    ],
)
def test_the_new_host_resumes_from_the_copy_with_the_files_of_torchrun(tmp_path, storage, lost, request, monkeypatch):
    """Host 0 has the daemons, so after its loss the copy reaches the next job as an emergency checkpoint."""
    refusal = can_have_machines()
    require(not refusal, refusal)
    location = request.getfixturevalue("bucket") if storage == "bucket" else str(tmp_path / "saves")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    plain = result_in(run_under_torchrun(tmp_path / "plain", script))
    slow = tmp_path / "train.py.slow"
    slow.touch()
    job = job_of_two_hosts()

    def new_machine(host):
        return Machine(location, "--copy-outputs", script=[script], every="3600", **as_host(host, job, tmp_path))

    with new_machine(1 - lost) as survivor:
        with new_machine(lost):
            survivor.wait(survivor.steps, 240)
            survivor.wait(lambda: newest_copy_on(survivor) >= 25)
            assert not saved_steps(location)
        with new_machine(lost) as new:
            assert new.wait(new.steps, 240)[0] > 25, survivor.text + new.text
            slow.unlink()
            assert (survivor.finish(), new.finish()) == (plain, plain)
            assert "lacks the files" not in survivor.text + new.text
            for host, machine in ((1 - lost, survivor), (lost, new)):
                assert files_in(machine.home / "work") == files_in(tmp_path / f"plain/{host}/work")
