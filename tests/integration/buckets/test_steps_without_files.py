"""No checkpoint has intact files, so the run is replayed."""

import subprocess
import sys

import pytest

from support.machines import can_have_machines
from support.requirements import require
from support.spot_machines import HOSTS, Machine, as_host, job_of_two_hosts

SCRIPT = """\
import os, time, torch

rank = int(os.environ.get("RANK", 0))
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
if os.environ.get("WORLD_SIZE", "1") != "1":
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 201):
    optimizer.zero_grad()
    loss = model(torch.randn(4, 4)).square().mean()
    loss.backward()
    optimizer.step()
    with open(f"losses-{rank}.txt", "a") as log:
        print(step, loss.item(), file=log)
    if step == 3:
        torch.save({"step": step, "too large for a copy": torch.randn(10**7)}, f"best-{rank}.pt")
    print(f"STEP {step} of {os.getpid()}", flush=True)
    time.sleep(0.2 * os.path.exists(f"{__file__}.slow"))
print("RESULT", f"{torch.load(f'best-{rank}.pt')['step']:032}", flush=True)
"""
REPLAY = "the run falls back to a replay from step 0, because a host lacks the files of its newest state"


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    (tmp_path / "train.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "train.py"], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "train.py.slow").touch()
    return tmp_path / "train.py"


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_replay_that_is_stopped_does_not_give_its_files_to_the_newest_state(tmp_path, script):
    def new_machine():
        return Machine(str(tmp_path / "saves"), "--copy-outputs", script=[script], ranks=1, every=None)

    with new_machine() as machine:
        machine.train(40)
        machine.preempt()
    for chunk in tmp_path.glob("saves/*/outputs/host-0/data/*"):
        chunk.write_bytes(b"damaged")
    with new_machine() as machine:
        machine.train(4)
        machine.preempt()
        assert REPLAY in machine.text
    (tmp_path / "train.py.slow").unlink()
    with new_machine() as machine:
        assert int(machine.finish()) == 3
        assert (machine.home / "losses-0.txt").read_text() == (tmp_path / "losses-0.txt").read_text()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_host_that_is_lost_before_its_large_file_is_stored_gets_its_files_again(tmp_path, script, bucket, s3):
    refusal = can_have_machines()
    require(not refusal, refusal)
    job = job_of_two_hosts()

    def new_machine(host):
        return Machine(bucket, script=[script], every=None, **as_host(host, job, tmp_path))

    with new_machine(HOSTS[0]) as first:
        with new_machine(HOSTS[1]):
            first.train(10)
        with new_machine(HOSTS[1]) as second:
            first.wait(lambda: "a host lacks the files" in first.text, 180)
            (tmp_path / "train.py.slow").unlink()
            assert (int(first.finish()), second.job.wait(90)) == (3, 0), second.text
            for host, machine in enumerate((first, second)):
                lines = (machine.home / f"work/losses-{host}.txt").read_text().splitlines()
                assert [int(line.split()[0]) for line in lines] == list(range(1, 201))
