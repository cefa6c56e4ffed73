"""What one GPU allows: ranks that share it over Gloo, a context that is lost, an NCCL group of one rank."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from gpu_jobs import printed, run_job

from seamark._torch import nccl
from support.checkout import PROGRAMS
from support.standalone import standalone

STEPS = ("--ddp", "--steps", "60", "--every", "10", "--pause", "0.02", "--device", "cuda")
TWO = ("--nproc-per-node", "2", "--env", "CUBLAS_WORKSPACE_CONFIG=:4096:8")

LOSES_ITS_CONTEXT = """
import os
import torch, torch.distributed as dist
import seamark

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    print("PID", call.state.rank, os.getpid(), flush=True)
    dist.init_process_group("gloo")
    torch.cuda.set_device(0)
    call.ping()
    if call.state.restarts == 0 and call.state.rank == 1:
        torch.zeros(1, device="cuda")[torch.tensor([5], device="cuda")]
        torch.cuda.synchronize()
    ones = torch.ones(4, device="cuda")
    dist.all_reduce(ones)
    assert ones.tolist() == [2.0] * 4

train()
"""

ABORTS_ITS_GROUP = """
import os
import torch, torch.distributed as dist
import seamark

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    print("PID", os.getpid(), sorted(name for name in os.environ if "NCCL" in name), flush=True)
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    for step in range(20):
        ones = torch.ones(1 << 20, device="cuda")
        dist.all_reduce(ones)
        call.ping()
        if call.state.restarts < 5 and step == call.state.restarts:
            raise ValueError("with a collective under way")
    assert ones.sum().item() == 1 << 20

train()
"""

NAMES_WHO_DROPS_ITS_GROUP = """
import gc, weakref

droppers, kept = [], []

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    if call.state.restarts == 0:
        weakref.finalize(dist.group.WORLD, lambda: droppers.append(threading.current_thread().name))
        kept.append(DistributedDataParallel(torch.nn.Linear(2, 2).to(GPU)))
        raise ValueError("the model outlives this iteration")
    kept.clear()
    gc.collect()
    call.ping()
    wait_until(lambda: droppers)
    say("dropped by", droppers[0])

train()
"""


@pytest.mark.slow
def test_two_ranks_on_one_gpu_restart_in_process_and_are_replaced(home: Path) -> None:
    with standalone(home / "quiet", *TWO, arguments=STEPS) as run:
        assert run.finish() == 0, run.text() + run.logs()
        undisturbed = run.digests()
    with standalone(home / "faults", *TWO, arguments=(*STEPS, "--raise-at", "1:15")) as run:
        run.wait_step(0, 30, 1)
        before = run.pid(0)
        # Its replacement was forked ahead of need, and makes a CUDA context of its own.
        run.kill(0)
        run.wait_entered(0, 2)
        assert run.pid(0) != before
        assert run.finish() == 0, run.text() + run.logs()
        assert run.digests() == undisturbed
        assert len(run.incidents()) == 2


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_live_state_outlives_faults_at_any_moment(home: Path) -> None:
    digests = []
    for name, faults in (("quiet", ()), ("faults", ("--faults", "10"))):
        arguments = (str(home / name / "out"), "--device", "cuda", *faults)
        options = ("--nproc-per-node", "4", "--max-restarts", "100", "--env", "CUBLAS_WORKSPACE_CONFIG=:4096:8")
        with standalone(home / name, *options, script=PROGRAMS / "train_live.py", arguments=arguments) as run:
            assert run.finish(300.0) == 0, run.text() + run.logs()
            digests.append(run.digests())
    assert digests[0] == digests[1]
    assert len(digests[0]) == 1


@pytest.mark.release
def test_a_rank_that_has_lost_its_cuda_context_is_replaced(home: Path) -> None:
    script = home / "script.py"
    script.write_text(LOSES_ITS_CONTEXT)
    with standalone(home, "--nproc-per-node", "2", script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
    pids = {rank: re.findall(rf"PID {rank} (\d+)", printed(home)) for rank in range(2)}
    assert len(set(pids[0])) == 1
    assert len(pids[1]) == len(set(pids[1])) == 2


def test_an_nccl_group_is_aborted_and_made_again(home: Path) -> None:
    script = home / "script.py"
    script.write_text(ABORTS_ITS_GROUP)
    with standalone(home, "--nproc-per-node", "1", script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        assert len(run.incidents()) == 5
    said = re.findall(r"PID (\d+) (\[.*\])", printed(home))
    assert len(said) == 6
    assert len(set(said)) == 1, "one process"
    assert all(name in said[0][1] for name in nccl.SETTINGS)


def test_the_main_thread_does_not_destroy_an_old_group_of_gloo(home: Path) -> None:
    """After a lost connection, Gloo's destructor may never return."""
    job = run_job(home, NAMES_WHO_DROPS_ITS_GROUP, ranks=1)
    assert job.said(0, "dropped by") == ["seamark-drop-groups"]
