"""A live state in one process: what it keeps after a fault, and which mistakes it names."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import lr_scheduler as schedules

from seamark._state.random_numbers import set_random_numbers
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark.live.live import Live
from seamark.live.plan import StatePhase


def build() -> dict[str, Any]:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=0.1)}


def live_of(call: Any, directory: str = "") -> Live:
    return Live(call.restarted(), build, directory, every=2, seed=0)


def forward(live: Live) -> None:
    live.model(torch.randn(8, 4)).square().sum().backward()


def test_after_a_fault_the_objects_are_the_same_and_the_interrupted_step_is_undone(call: Any) -> None:
    live = live_of(call)
    for step in live.steps(4):
        forward(live)
        if step == 3:
            break
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
    mean = live.state.packed()["model buffers"]["1.running_mean"].clone()
    assert not torch.equal(live.model[1].running_mean, mean)
    again = live_of(call)
    assert again.model is live.model
    assert again.step == 3
    assert torch.equal(again.model[1].running_mean, mean)
    assert again.model[0].weight.grad is None


def test_an_update_that_fails_leaves_no_usable_state_and_the_saved_one_is_read(call: Any, tmp_path: Path) -> None:
    live = live_of(call, str(tmp_path / "ckpt"))
    weights = {}
    with pytest.raises(ZeroDivisionError):
        for step in live.steps(9):
            weights[step] = live.model[0].weight.detach().clone()
            forward(live)
            live.commit(live.optimizer.step, lambda step=step: 1 // (5 - step), live.optimizer.zero_grad)
    assert call.kept_live.report().phase is StatePhase.TORN
    wait_for_writes()
    again = live_of(call, str(tmp_path / "ckpt"))
    assert again.step == 4
    assert torch.equal(again.model[0].weight, weights[4])


def test_a_signal_ends_a_backward_pass_early(call: Any) -> None:
    class Interrupted(Exception):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupted

    def when_it_has_begun() -> None:
        while layers[-1].weight.grad is None:
            time.sleep(0.0005)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    def build() -> dict[str, Any]:
        return {"model": nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(50)))}

    layers = Live(call.restarted(), build, "", every=2, seed=0).model
    loss = layers(torch.randn(1024, 1024)).sum()
    before = signal.signal(signal.SIGUSR1, interrupt)
    sender = threading.Thread(target=when_it_has_begun)
    try:
        sender.start()
        with pytest.raises(Interrupted):
            loss.backward()
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)
    assert layers[0].weight.grad is None


def test_misuse_of_the_live_loop_raises_errors_that_name_the_mistake(call: Any) -> None:
    live = live_of(call)
    with pytest.raises(RuntimeError, match=r"each step ended without live.commit"):
        for _ in live.steps(2):
            forward(live)
    call.replace_process()
    live = live_of(call)
    for _ in live.steps(1):
        with torch.no_grad():
            live.model[0].weight.mul_(2)
        with pytest.raises(RuntimeError, match=r"model\.0\.weight was changed outside of live.commit"):
            live.commit(live.optimizer.step)
        break
    with pytest.raises(RuntimeError, match=r"model\.0\.weight was changed outside of live.commit"):
        for _ in live.steps(1):
            live._checks._accept_changes()
            forward(live)
            live.commit(live.optimizer.step)
            live.optimizer.step()
    for _ in live.steps(2):
        with pytest.raises(RuntimeError, match="has communicated with other ranks"):
            live.commit(lambda: dist.all_reduce(torch.ones(1)))
        break
    with pytest.raises(AttributeError, match="build\\(\\) returned no 'schedule'"):
        live.schedule.step()
    with pytest.raises(ValueError, match="every must be 1 or more"):
        Live(call.restarted(), build, "", every=0, seed=0)


def test_a_function_of_an_object_that_build_does_not_return_is_refused(call: Any) -> None:
    live = live_of(call)
    schedule = torch.optim.lr_scheduler.StepLR(live.optimizer, 5)
    ddp = nn.parallel.DistributedDataParallel(live.model)
    for _ in live.steps(1):
        ddp(torch.randn(8, 4)).square().sum().backward()
        with pytest.raises(TypeError, match=r"pass live.optimizer.step, not live.optimizer.step\(\)"):
            live.commit(live.optimizer.step, live.optimizer.zero_grad())
        with pytest.raises(RuntimeError, match="a StepLR that build\\(\\) does not return"):
            live.commit(live.optimizer.step, schedule.step)
        assert live.step == 0
        live.commit(live.optimizer.step, ddp.zero_grad)


def test_a_lambda_hides_no_object_that_build_does_not_return(call: Any) -> None:
    live = live_of(call)
    optimizer = torch.optim.SGD(live.model.parameters(), lr=0.1)
    average = torch.optim.swa_utils.AveragedModel(live.model)
    loss, ddp = nn.MSELoss(), nn.parallel.DistributedDataParallel(live.model)
    for _ in live.steps(1):
        forward(live)
        for update, kind in (
            (lambda: optimizer.step(), "an? SGD"),
            (lambda: average.update_parameters(live.model), "an AveragedModel"),
        ):
            with pytest.raises(RuntimeError, match=f"{kind} that build\\(\\) does not return"):
                live.commit(update)
        live.commit(lambda: live.optimizer.step(), lambda: (ddp.zero_grad(), loss))


def scheduled() -> dict[str, Any]:
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout())
    optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
    return {
        "model": model,
        "optimizer": optimizer,
        "schedule": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10),
    }


def test_a_fault_undoes_what_the_interrupted_step_has_set(call: Any) -> None:
    """Otherwise the step would do it twice, or some ranks would have done it and others not."""
    live = Live(call.restarted(), scheduled, "", every=9, seed=0)
    for step in live.steps(3):
        forward(live)
        if step == 2:
            committed = live.optimizer.param_groups[0]["lr"]
            live.optimizer.param_groups[0]["lr"] *= 0.1
            live.schedule.step()
            live.model.eval()
            break
        live.commit(live.optimizer.step, live.schedule.step, live.optimizer.zero_grad)
    again = Live(call.restarted(), scheduled, "", every=9, seed=0)
    assert again.model is live.model
    assert again.model[1].training
    assert (again.schedule.last_epoch, again.optimizer.param_groups[0]["lr"]) == (2, committed)
    assert committed < 1.0


SCHEDULES = {
    "lambda": lambda optimizer: schedules.LambdaLR(optimizer, lambda step: 0.9**step),
    "cycle": lambda optimizer: schedules.OneCycleLR(optimizer, 1.0, total_steps=20),
    "cyclic": lambda optimizer: schedules.CyclicLR(optimizer, 0.1, 1.0, step_size_up=3, cycle_momentum=False),
    "plateau": lambda optimizer: schedules.ReduceLROnPlateau(optimizer, patience=0),
    "chained": lambda optimizer: schedules.ChainedScheduler(
        [schedules.StepLR(optimizer, 2), schedules.ExponentialLR(optimizer, 0.9)]
    ),
    "sequence": lambda optimizer: schedules.SequentialLR(
        optimizer, [schedules.ConstantLR(optimizer), schedules.StepLR(optimizer, 1)], [2]
    ),
}


@pytest.mark.parametrize("kind", SCHEDULES)
def test_each_schedule_of_torch_goes_on_where_the_step_began(call: Any, kind: str) -> None:
    def build() -> dict[str, Any]:
        model = nn.Linear(4, 4)
        optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
        return {"model": model, "optimizer": optimizer, "schedule": SCHEDULES[kind](optimizer)}

    def rates(fault_at: int) -> list[float]:
        call.replace_process()
        found = []
        while len(found) < 6:
            live = Live(call.restarted(), build, "", every=9, seed=0)
            schedule = live.schedule
            step_schedule = (lambda plateau=schedule: plateau.step(1.0)) if kind == "plateau" else schedule.step
            for step in live.steps(6):
                forward(live)
                if step == fault_at:
                    fault_at = -1
                    step_schedule()
                    break
                live.commit(live.optimizer.step, step_schedule, live.optimizer.zero_grad)
                found.append(live.optimizer.param_groups[0]["lr"])
        return found

    undisturbed = rates(-1)
    assert len(set(undisturbed)) > 1
    assert rates(3) == undisturbed


def test_a_schedule_or_hyperparameter_may_not_change_after_the_commit(call: Any) -> None:
    def decay(live: Live) -> None:
        live.optimizer.param_groups[0]["lr"] *= 0.1

    for change, what in (
        (lambda live: live.schedule.step(), "schedule"),
        (decay, "a hyperparameter of optimizer"),
    ):
        call.replace_process()
        live = Live(call.restarted(), scheduled, "", every=9, seed=0)
        with pytest.raises(RuntimeError, match=f"{what} was changed after live.commit\\(\\), at step 0"):
            for _ in live.steps(2):
                forward(live)
                live.commit(live.optimizer.step, live.optimizer.zero_grad)
                change(live)


def test_gradients_are_not_added_up_over_several_steps(call: Any) -> None:
    live = live_of(call)
    for _ in live.steps(1):
        forward(live)
        with pytest.raises(RuntimeError, match=r"call backward\(\) several times in one step"):
            live.commit()
        break


@pytest.mark.parametrize(
    ("build", "said"),
    [
        (lambda: (nn.Linear(1, 1), None), "build\\(\\) returned a tuple: return a dict"),
        (lambda: {"models": [nn.Linear(1, 1)]}, "'models', a list with a model.*under its own name"),
        (lambda: {"best": 1.0}, "'best', a float without state_dict.*into a dict"),
        (lambda: {"zero": ZeroRedundancyOptimizer(build()["model"].parameters(), torch.optim.SGD)}, "use a plain opt"),
        (lambda: {"model": nn.parallel.DistributedDataParallel(nn.Linear(1, 1))}, "wrap live.model after call.live"),
    ],
)
def test_an_invalid_return_value_of_build_is_refused_with_the_reason(
    call: Any, build: Callable[[], Any], said: str
) -> None:
    with pytest.raises(TypeError, match=said):
        Live(call.restarted(), build, "", every=9, seed=0)


def test_a_saved_state_of_another_program_is_named(call: Any, tmp_path: Path) -> None:
    live = live_of(call, str(tmp_path))
    for _ in live.steps(2):
        forward(live)
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
    call.replace_process()
    with pytest.raises(RuntimeError, match=r"state of step 2 does not fit what build\(\) returns .*name another dir"):
        Live(call.restarted(), scheduled, str(tmp_path), every=2, seed=0)


def test_a_second_commit_in_a_step_is_refused(call: Any) -> None:
    live = live_of(call)
    for _ in live.steps(1):
        forward(live)
        live.commit(live.optimizer.step)
        with pytest.raises(RuntimeError, match="once in each step"):
            live.commit(live.optimizer.step)


def test_each_step_has_its_own_random_numbers_and_repeats_them_after_a_restart(call: Any) -> None:
    live = live_of(call)
    drawn = []
    for _ in live.steps(3):
        drawn.append(float(torch.rand(1)))
        live.commit()
    set_random_numbers(0, 1, 0)
    assert float(torch.rand(1)) == drawn[1]
    assert len({*drawn, *(_drawn(4096 * number) for number in range(1, 100))}) == 102


def _drawn(step: int) -> float:
    set_random_numbers(0, step, 0)
    return float(torch.rand(1))


def test_a_backup_of_the_parameters_is_put_back_only_once(call: Any) -> None:
    """After it, a rank may have to apply its last update, and then meet one more fault."""
    state = live_of(call).state
    weight = next(state.all_parameters()).data
    right = weight.clone()
    state.back_up_parameters()
    weight.zero_()
    state.restore_parameters()
    assert torch.equal(weight, right)
    weight += 1.0
    state.restore_parameters()
    assert torch.equal(weight, right + 1.0)
