"""Recording a step for the check of a resume neither waits for the GPU nor compiles anything."""

import threading

import pytest
import torch

import seamark
from seamark._engine import pacing
from seamark._engine.resume_check.recorder import Recorder
from seamark._storage import traces
from support.one_rank import new_process
from support.recorded_steps import added_compilations

pytestmark = pytest.mark.gpus(1)


@pytest.fixture(autouse=True)
def rare_snapshots(monkeypatch):
    monkeypatch.setattr(pacing, "CREDIT", 0.0)
    new_process()


def test_the_steps_after_a_snapshot_are_recorded_without_a_synchronization(memory, monkeypatch):
    model, scaler = torch.nn.Linear(4, 1, device="cuda"), torch.amp.GradScaler()
    optimizer = torch.optim.SGD(model.parameters(), lr=torch.tensor(0.0))
    batches, losses = [torch.randn(8, 4, device="cuda") for _ in range(20)], []
    state = seamark.track(None, model=model, optimizer=optimizer, scaler=scaler, max_overhead=1e-9)
    # torch's debug mode does not see a wait for an event.
    waiting, wait_for = [], Recorder.wait_for
    monkeypatch.setattr(Recorder, "wait_for", lambda *given: waiting.append(threading.get_ident()) or wait_for(*given))
    quiet_steps = 0
    try:
        for batch in state.epoch(batches):
            # A vote lets the loader digest the next batch on the GPU, which is no part of the recording.
            is_quiet = state._run.snapshots.voted_at < state.step < state._run.snapshots._plan.vote - 1
            quiet_steps += is_quiet and state.step < 16
            torch.cuda.set_sync_debug_mode("error")
            losses.append((loss := model(batch).square().mean()).detach())
            scaler.scale(loss).backward()
            optimizer.zero_grad()
            torch.cuda.set_sync_debug_mode("error" if is_quiet else "default")
    finally:
        torch.cuda.set_sync_debug_mode("default")
    records = traces.RankTrace.decode(traces.traces_in(memory.within("0"), traces.OWN)[0]).records
    assert [record.losses for record in records[:16]] == [(loss.item(),) for loss in losses[:16]]
    assert all(record.on_gpu for record in records)
    assert quiet_steps
    assert waiting
    assert threading.get_ident() not in waiting


@pytest.mark.parametrize("compiled", ["model", "step"])
def test_recording_compiles_nothing_on_a_gpu(memory, compiled):
    assert added_compilations("cuda", compiled, memory) == 0


def test_a_fused_optimizer_is_digested_without_a_synchronization(memory):
    model = torch.nn.Linear(4, 1, device="cuda")
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    inputs = torch.randn(8, 4, device="cuda")
    state = seamark.track(None, model=model, optimizer=optimizer)
    recorder = Recorder(state._objects, state._objects.batches_left)
    for step in range(3):
        torch.cuda.set_sync_debug_mode("error")
        try:
            recorder.begin(step, has_snapshot=step == 1)
            model(inputs).square().mean().backward()
            optimizer.step()
            recorder.end()
        finally:
            torch.cuda.set_sync_debug_mode("default")
    recorder.wait_for(3)
    digests = [*{record.step: record.digests for record in recorder.collect()}.values()]
    assert len({each[traces.STEPS_ON_GPU] for each in digests}) == 3
    of_snapshot = {traces.WEIGHTS, traces.OPTIMIZER_STATE, f"{traces.GRADIENTS}0"}
    assert [of_snapshot & each.keys() for each in digests] == [set(), of_snapshot, set()]
