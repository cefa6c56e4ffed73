"""Accelerate's prepared objects in a commit, in a process that lives through a fault and in a new one."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._worker.calls.frameworks import forget_process_group
from seamark.inprocess.exceptions import RestartAbort
from seamark.integrations.accelerate import live_state
from seamark.live.live import Live

accelerate = pytest.importorskip("accelerate")


@pytest.fixture(autouse=True)
def _forgotten_accelerator(call, monkeypatch: pytest.MonkeyPatch):
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    call.live = lambda *arguments: Live(call.restarted(), *arguments, every=1, seed=0)
    yield
    forget_process_group()


def build():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    return {"model": model, "optimizer": optimizer, "schedule": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)}


def start(call, directory="", **options):
    """What a wrapped function does before its loop."""
    forget_process_group()
    accelerator = accelerate.Accelerator(cpu=True, **options)
    # Accelerate makes a scaler only on a GPU.
    accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=3)
    live = live_state(accelerator, call, build, str(directory))
    return accelerator, live, *accelerator.prepare(live.model, live.optimizer, live.schedule)


def train(call, directory="", *, fault_at=-1):
    accelerator, live, model, optimizer, schedule = start(call, directory)
    for step in live.steps(8):
        accelerator.backward(model(torch.randn(8, 4)).square().mean() * (torch.inf if step == 1 else 1))
        accelerator.scaler.unscale_(live.optimizer)
        if step == fault_at:
            wait_for_writes()
            break
        live.commit(optimizer.step, lambda: schedule.step(), optimizer.zero_grad)
    return live.model.weight.tolist(), accelerator.scaler.state_dict(), live.schedule.last_epoch


@pytest.mark.parametrize("process", ["same", "new"])
def test_a_fault_changes_neither_the_scaler_nor_the_schedule(call, tmp_path: Path, process: str) -> None:
    _, scaler, scheduled = undisturbed = train(call)
    assert (scaler["scale"], scheduled) == (2.0**17, 7), "one step was skipped, and the scale has grown twice"
    call.replace_process()
    train(call, tmp_path, fault_at=4)
    if process == "new":
        call.replace_process()
    assert train(call, tmp_path) == undisturbed


def test_a_model_is_prepared_anew_after_each_restart(call) -> None:
    def layers_of_autocast(function):
        return 1 + layers_of_autocast(function.__wrapped__) if hasattr(function, "__wrapped__") else 0

    found = [layers_of_autocast(start(call, mixed_precision=kind)[2].forward) for kind in ("bf16", "bf16", "no")]
    assert found[0] == found[1] > found[2] == 0


def test_a_commit_that_is_completed_after_a_restart_has_the_old_number_of_ranks(call, monkeypatch) -> None:
    """The ranks that have completed it before the fault had that number too."""
    accelerator, live, model, optimizer, schedule = start(call)
    accelerate.PartialState().num_processes = 3
    accelerator.backward(model(torch.randn(next(live.steps(1)) + 8, 4)).mean())

    def interrupted():
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(live._kept, "update", interrupted)
        with pytest.raises(KeyboardInterrupt):
            live.commit(optimizer.step, schedule.step)
    accelerator, live, *_ = start(call)
    assert (live.step, live.schedule.last_epoch, accelerator.num_processes) == (1, 3, 1)


def test_gradients_add_up_within_a_step_but_not_across_a_commit(call) -> None:
    accelerator, live, model, optimizer, schedule = start(call, gradient_accumulation_steps=2)
    with pytest.raises(RestartAbort, match=r"step 1 ends while accelerator.accumulate\(\) is accumulating gradients"):
        for step in live.steps(2):
            for _ in range(2 - step):
                with accelerator.accumulate(model):
                    accelerator.backward(model(torch.randn(8, 4)).mean())
            live.commit(optimizer.step, schedule.step, optimizer.zero_grad)
    assert live.schedule.last_epoch == 1


def test_a_prepared_optimizer_must_be_one_of_the_state(call) -> None:
    accelerator, live, model, *_ = start(call)
    other = accelerator.prepare(torch.optim.SGD(model.parameters()))
    next(live.steps(1))
    with pytest.raises(RuntimeError, match="that build.. does not return"):
        live.commit(other.step)


def test_sharding_by_accelerate_is_refused(call) -> None:
    accelerator, live, _, optimizer, _ = start(call)
    accelerator.state.distributed_type = accelerate.DistributedType.FSDP
    next(live.steps(1))
    with pytest.raises(RestartAbort, match="Accelerate's FSDP replaces the parameters"):
        live.commit(optimizer.step)
