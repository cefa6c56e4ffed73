"""Live state over NCCL: what travels, what a second fault costs, and how much memory restarts need."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from gpu_jobs import PRELUDE, printed, run_job
from gpu_report import SIMULATED

from support.checkout import ROOT
from support.standalone import standalone, wait_for

pytestmark = pytest.mark.gpus(2)

SEVERAL_DEVICES = """
class Average:
    '''Has a tensor on the CPU, and from its first update on one on the GPU.'''

    def __init__(self):
        self.state = {"count": torch.zeros(())}

    def update(self, weight):
        self.state["count"] += 1
        self.state["sum"] = self.state.get("sum", 0) + weight.detach()

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state

def build(device):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)).to(device)
    return {"model": model, "optimizer": torch.optim.NAdam(model.parameters(), lr=0.1), "average": Average()}

def backward(ddp, step):
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + RANK))
    ddp(inputs.to(GPU)).pow(3).mean().backward()

def result(model, average):
    return [[one.device.type, one.tolist()] for one in (*model.state_dict().values(), *average.state.values())]

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("nccl")
    live = call.live(lambda: build(sys.argv[1].replace("gpu", str(GPU))), str(OUT / "ckpt"), every=3)
    say("continues", live.step)
    ddp = DistributedDataParallel(live.model.to(GPU))
    for step in live.steps(9):
        if (step, RANK, call.state.restarts) == (2, 0, 0):
            die()
        if step == 6 and not (OUT / f"lost {RANK}").exists():
            wait_until((OUT / "ckpt/step_00000006.pt").exists)
            with call.atomic():
                (OUT / f"lost {RANK}").touch()
                wait_until((OUT / f"lost {1 - RANK}").exists)
                die()
        backward(ddp, step)
        live.commit(live.optimizer.step, live.optimizer.zero_grad, lambda: live.average.update(live.model[0].weight))
    say("result", result(live.model, live.average))

def without_seamark():
    dist.init_process_group("nccl")
    model, optimizer, average = build(GPU).values()
    ddp = DistributedDataParallel(model)
    for step in range(9):
        backward(ddp, step)
        optimizer.step(), optimizer.zero_grad(), average.update(model[0].weight)
    if RANK == 0:
        print(result(model, average))
    dist.destroy_process_group()

train() if sys.argv[1:] else without_seamark()
"""


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> str:
    script = tmp_path_factory.mktemp("plain") / "script.py"
    script.write_text(PRELUDE + SEVERAL_DEVICES)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command += ["--log-dir", str(script.parent), str(script)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout.splitlines()[-1]


@pytest.mark.release
@pytest.mark.parametrize("built_on", ["gpu", "cpu"])
def test_a_state_on_several_devices_travels_and_is_loaded_without_set_device(
    built_on: str, home: Path, under_torchrun: str
) -> None:
    # Without snapshots, the state of step 6 comes from the disk. That of step 5 might be the newest in memory.
    job = run_job(home, SEVERAL_DEVICES, built_on, options=("--env", "SEAMARK_SNAPSHOT_MEGABYTES=0"))
    assert job.said(1, "continues") == [0, 2, 6]
    assert str(job.said(0, "result")[0]) == under_torchrun
    assert job.said(1, "result") == job.said(0, "result")


CHECKED_COLLECTIVES = """
def build():
    model = torch.nn.Linear(2, 2).to(GPU)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    live = call.live(build)
    ddp = DistributedDataParallel(live.model)
    for step in live.steps(4):
        if (step, RANK, call.state.restarts) == (2, 2, 0):
            die()
        ddp(torch.ones(2, device=GPU)).sum().backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
    for rank in range(3):
        if rank == RANK:
            seamark.checkpoints.save(OUT / "same", 4, live.model.state_dict())
        dist.barrier()

train()
"""


@pytest.mark.gpus(3)
def test_torch_finds_no_mismatch_of_collectives_and_all_ranks_save_the_same_file(home: Path) -> None:
    job = run_job(home, CHECKED_COLLECTIVES, ranks=3, options=("--env", "TORCH_DISTRIBUTED_DEBUG=DETAIL"))
    assert len(job.incidents) == 1


SECOND_FAULT = """
from seamark.live import live as live_module
from seamark._torch.group import gather

def build():
    model = torch.nn.Linear(2, 1, bias=False).to(GPU)
    torch.nn.init.constant_(model.weight, 50.0)
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=2.0)}

def die_late(*_):
    time.sleep(0.5)  # The others wait for this rank by then.
    die()

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    moment = sys.argv[1] if (RANK, call.state.restarts) == (int(sys.argv[2]), 1) else ""
    torch.cuda.set_device(GPU)
    if moment == "device_id":
        die_late()
    dist.init_process_group("nccl", device_id=GPU if sys.argv[1] == "device_id" else None)
    if moment == "before live":
        die_late()
    if moment == "communicator":
        live_module.connect_ahead = lambda *_: die_late(gather(True))
    live = call.live(build)
    if moment == "broadcast":
        dist._broadcast_coalesced = die_late
    ddp = DistributedDataParallel(live.model)
    for step in live.steps(6):
        if (step, RANK, call.state.restarts) == (3, 1, 0):
            raise ValueError("the first fault")
        ddp(torch.ones(2, device=GPU)).sum().backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
        say("step", step)
    say("weight", live.model.weight.tolist())

say("process")
train()
"""


@pytest.mark.parametrize("moment", ["device_id", "before live", "communicator", "broadcast"])
def test_a_second_fault_during_a_restart_costs_no_state_and_no_process(moment: str, home: Path) -> None:
    # Rank 0 is the source of DDP's broadcast. While a communicator is made, it is the rank that waits inside NCCL.
    victim, survivor = (0, 1) if moment == "broadcast" else (1, 0)
    job = run_job(home, SECOND_FAULT, moment, str(victim))
    assert job.said(0, "weight") == job.said(1, "weight") == [[[38.0, 38.0]]]
    assert (len(job.said(victim, "process")), len(job.said(survivor, "process"))) == (2, 1)
    steps = job.said(survivor, "step")
    assert steps == sorted(set(steps)), "a step was repeated"


MANY_RESTARTS = """
from torch.distributed.fsdp import fully_shard

def build():
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4))).to(GPU)
    if sys.argv[1] == "sharded":
        fully_shard(model)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    live = call.live(build)
    model = live.model if sys.argv[1] == "sharded" else DistributedDataParallel(live.model)
    for step in live.steps(21):
        model(torch.ones(8, 512, device=GPU)).sum().backward()
        if step == 3 * call.state.restarts + 2:
            # ProcessGroupNCCL2 lets go of the tensors of a finished collective only when the next one begins.
            torch.cuda.synchronize()
            for group in list(dist.distributed_c10d._world.pg_map):
                # A barrier in Seamark's own groups, which are Gloo's, could cross a collective of its threads.
                if dist.get_backend(group) == "nccl":
                    dist.barrier(group)
            say("memory", [torch.cuda.memory_allocated(), torch.cuda.memory_reserved()])
            dist.barrier()
            if RANK == 1:
                raise ValueError(f"fault in step {step}")
        live.commit(live.optimizer.step, live.optimizer.zero_grad)

train()
"""


@pytest.mark.slow
@pytest.mark.parametrize("model", ["whole", "sharded"])
def test_gpu_memory_does_not_grow_with_restarts(model: str, home: Path) -> None:
    job = run_job(home, MANY_RESTARTS, model)
    for rank in range(2):
        allocated, reserved = zip(*job.said(rank, "memory"), strict=True)
        assert len(allocated) == 7
        # The model has 4 MB, so a copy that each restart leaves would add 25 MB. torch's watchdog may still hold the
        # tensors of the last collectives, and torch reserves memory in blocks of 20 MB.
        assert max(allocated) < allocated[0] + 10e6, allocated
        assert max(reserved) < reserved[0] + 30e6, reserved


@pytest.mark.slow
@pytest.mark.gpus(4)
@pytest.mark.timeout(400)
def test_the_example_trains_on_gpus_through_a_kill(home: Path) -> None:
    example, last_lines = ROOT / "examples/train_bytes.py", []
    for name in ("quiet", "killed"):
        place = home / name
        arguments = ("--steps", "15", "--checkpoint-dir", str(place / "ckpt"))
        with standalone(place, "--nproc-per-node", "4", "--verbose", script=example, arguments=arguments) as run:
            if name == "killed":
                wait_for("step 5", lambda place=place: run.check_alive() or "step 5 loss" in printed(place, 0))
                os.kill(int(re.findall(r"rank 2 pid (\d+)", run.text())[0]), signal.SIGKILL)
            assert run.finish(180.0) == 0, run.text() + run.logs()
            assert len(run.incidents()) == (name == "killed")
        assert "resumed from step 0, on cuda over nccl" in printed(place, 0)
        last_lines.append(re.findall(r"executed (\d+) steps.*\n.*sha256 (\w+)", printed(place, 0))[0])
    (_, undisturbed), (executed, disturbed) = last_lines
    assert "rank 2 got the state from the memory of another rank" in printed(home / "killed", 0)
    # The fault may come between the commit of a step and the line that counts it.
    assert executed in ("14", "15")
    if SIMULATED:  # the attention kernels of a real GPU add in any order
        assert disturbed == undisturbed
