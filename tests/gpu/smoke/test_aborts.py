"""NCCL's abort leaves wrong bytes without an error. None of them may be kept."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from gpu_jobs import run_job

pytestmark = pytest.mark.gpus(2)

RETURNS_EARLY = """
@seamark.Wrapper()
def train():
    dist.init_process_group("nccl")
    parts = torch.zeros(2, device=GPU)
    dist.all_reduce(parts)
    if RANK == 0:
        work = torch.ones(1500, 1500, device=GPU)
        for _ in range(8):
            work @ work
    dist.all_gather_into_tensor(parts, torch.full((1,), RANK + 7.0, device=GPU))
    return parts

say("parts", train().tolist())
"""


def test_a_function_is_complete_only_when_its_gpu_work_is(home: Path) -> None:
    job = run_job(home, RETURNS_EARLY)
    assert job.said(0, "parts") == job.said(1, "parts") == [[7.0, 8.0]]


SAVES_A_SUM = """
def save(total):
    seamark.checkpoints.save(OUT / "saved", 1, total)

def plain(call, total):
    save(total)

def atomic(call, total):
    with call.atomic():
        torch.save(total.cpu(), OUT / "own.pt")

def collective_in_atomic(call, total):
    with call.atomic():
        dist.all_reduce(total)
        torch.save(total.cpu(), OUT / "own.pt")

def in_a_thread(call, total):
    def run():
        try:
            save(total)
        except seamark.checkpoints.CheckpointError as error:
            say("refused", str(error))
    threading.Thread(target=run).start()

def at_preemption(call, total):
    seamark.on_preemption(lambda: torch.save(total.cpu(), OUT / "own.pt"))
    os.kill(os.getpid(), signal.SIGTERM)
    call.ping()

def after_the_interrupt(call, total):
    try:
        total.item()
    except BaseException:
        # No further interrupt comes to the rescue.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN + 7})
        torch.cuda.synchronize(GPU)
        for attempt in (
            lambda: torch.save(total, OUT / "torn"),
            lambda: save(total.cpu()),
            lambda: call.state_dict.__setitem__("total", total.tolist()),
        ):
            try:
                attempt()
            except Exception as error:
                say("refused", str(error))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGRTMIN + 7})
        raise

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    if call.state.restarts:
        return
    dist.init_process_group("nccl")
    total = torch.ones(3, device=GPU)
    dist.all_reduce(total)
    total.tolist()
    if RANK == 1:
        wait_until((OUT / "begun").exists)
        time.sleep(0.3)
        die()
    if sys.argv[1] != "collective_in_atomic":
        dist.all_reduce(total)
    (OUT / "begun").touch()
    globals()[sys.argv[1]](call, total)
    time.sleep(1000)

train()
"""
REFUSALS = {
    "plain": 0,
    "atomic": 0,
    "collective_in_atomic": 0,
    "at_preemption": 0,
    "in_a_thread": 1,
    "after_the_interrupt": 3,
}


@pytest.mark.parametrize("way", REFUSALS)
def test_the_result_of_an_aborted_collective_is_not_saved(way: str, home: Path) -> None:
    job = run_job(home, SAVES_A_SUM, way)
    assert list(home.rglob("*.pt")) == []
    assert ["aborted NCCL collectives" in text for text in job.said(0, "refused")] == [True] * REFUSALS[way]
    assert len(job.incidents) == 1


FAULT_DURING_A_BLOCK = """
@seamark.Wrapper(abort=lambda state: say("order", "abort"))
def train(call: seamark.CallWrapper):
    if call.state.restarts:
        return
    dist.init_process_group("nccl")
    total = torch.ones(1, device=GPU)
    dist.all_reduce(total)
    with call.atomic():
        dist.all_reduce(total)
        total.item()
        if RANK == 1:
            wait_until((OUT / "begun").exists)
            die()
        (OUT / "begun").touch()
        wait_until(lambda: call.is_given_up)
        time.sleep(1.0)  # An abort that did not wait would be over after this time.
        seamark.checkpoints.save(OUT / "saved", 1, total)
        say("order", "saved")
    say("order", "went on")

train()
"""


def test_an_atomic_block_with_finished_collectives_completes_before_the_abort(home: Path) -> None:
    job = run_job(home, FAULT_DURING_A_BLOCK)
    assert job.said(0, "order") == ["saved", "abort"]
    assert torch.load(home / "saved/step_00000001.pt", map_location="cpu").item() == 4.0
