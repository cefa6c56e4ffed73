"""Each ``call.live`` of a job is a training of its own, and a directory belongs to one running job."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

from seamark._checkpoint_files import job_lock
from seamark._engine.trainings import Training, WrongDirectory, identify
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark._storage.memory.slots import slots_in
from seamark.live.live import Live

FOLD_0 = Training(0, (0, 0), "/fold0", has_ended=True)
FOLD_1 = Training(1, (0, 1), "/fold1")


@pytest.mark.parametrize(
    ("place", "named", "number", "earlier_uses"),
    [
        pytest.param((0, 0), ["/fold0"], 0, 0, id="an ended one again"),
        pytest.param((0, 1), ["/fold1"], 1, 0, id="the running one"),
        pytest.param((0, 0), ["/fold1"], 1, 0, id="the script leaves out the ended one"),
        pytest.param((0, 1), ["/other"], 1, 0, id="the running one under a new name"),
        pytest.param((0, 1), ["/other", "/fold1"], 1, 0, id="only a new process has a new name"),
        pytest.param((0, 0), ["/fold2"], 2, 0, id="a new one in the place of an ended one"),
        pytest.param((0, 2), ["/fold0"], 2, 1, id="a new one in a used directory"),
        pytest.param((1, 0), [""], 2, 0, id="a new one in the next wrapped call"),
    ],
)
def test_a_training_is_recognised_by_its_place_and_directory(place, named, number, earlier_uses) -> None:
    found = identify([FOLD_0, FOLD_1], place, named)
    assert (found.number, found.earlier_uses, found.place) == (number, earlier_uses, place)


class Fault(Exception):
    pass


def objects(rate, model=None):
    torch.manual_seed(3)
    model = model or nn.Linear(3, 1)
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=rate, momentum=0.5)}


def step_of(model, step):
    model(torch.full((1, 3), step + 1.0)).square().sum().backward()


def plain(rate, model=None):
    model, optimizer = objects(rate, model).values()
    for step in range(5):
        step_of(model, step)
        optimizer.step()
        optimizer.zero_grad()
    return model


def loop(live, model, fault_at=-1):
    for step in live.steps(5):
        if step == fault_at:
            wait_for_writes()
            raise Fault
        step_of(model, step)
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
    return model.weight.tolist()


@pytest.mark.parametrize("process", ["same", "new"])
@pytest.mark.parametrize("directory", ["", "ckpt", "ckpt-{rate}"])
def test_a_sweep_trains_each_setting_through_a_fault(call, memory, tmp_path: Path, directory, process) -> None:
    rates = (0.01, 0.002, 0.0003)

    def sweep(fault_at):
        call.restarted()
        for rate in rates:
            named = directory and str(tmp_path / directory.format(rate=rate))
            live = Live(call, lambda rate=rate: objects(rate), named, every=2, seed=...)
            yield live.step, loop(live, live.model, fault_at if rate == rates[1] else -1)

    with pytest.raises(Fault):
        list(sweep(3))
    if process == "new":
        call.replace_process()
    first_steps, weights = zip(*sweep(-1), strict=True)
    assert list(weights) == [plain(rate).weight.tolist() for rate in rates]
    assert first_steps == (5, 3, 0)
    assert (tmp_path / "ckpt/training-3/step_00000005.pt").exists() == (directory == "ckpt")
    in_memory = [any(slot.version for slot in slots_in(memory.within(number))[0]) for number in "012"]
    assert in_memory == [not directory, not directory, True], "the disk has the earlier ones"


def test_a_second_stage_goes_on_with_the_model_of_the_first(call, memory) -> None:
    def stages(fault_at):
        first = Live(call.restarted(), lambda: objects(0.01), "", every=2, seed=...)
        loop(first, first.model)
        second = Live(call, lambda: objects(0.001, first.model), "", every=2, seed=...)
        return loop(second, first.model, fault_at)

    with pytest.raises(Fault):
        stages(3)
    assert stages(-1) == plain(0.001, plain(0.01)).weight.tolist()


def test_build_may_hand_on_the_objects_of_the_function(call) -> None:
    def function(fault_at):
        made = objects(0.01)
        live = Live(call.restarted(), lambda: made, "", every=9, seed=...)
        return live.step, loop(live, made["model"], fault_at)

    with pytest.raises(Fault):
        function(3)
    assert function(-1) == (3, plain(0.01).weight.tolist())


def test_a_directory_is_refused_while_another_job_uses_it(call, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SEAMARK_JOB", "monday")
    live = Live(call, lambda: objects(0.01), str(tmp_path), every=2, seed=0)
    loop(live, live.model)
    _, first_job = job_lock._locked.popitem()
    call.replace_process()
    with pytest.raises(WrongDirectory, match=f"the running job monday .* saves its checkpoints in {tmp_path}: end"):
        Live(call.restarted(), lambda: objects(0.01), str(tmp_path), every=2, seed=0)
    first_job.close()
    assert Live(call.restarted(), lambda: objects(0.01), str(tmp_path), every=2, seed=0).step == 5


def test_a_run_that_continues_names_the_step_and_the_replaced_settings(call, tmp_path: Path, caplog) -> None:
    def run(rate, period, seed):
        def build():
            made = objects(rate)
            torch.manual_seed(seed)
            return {**made, "schedule": torch.optim.lr_scheduler.StepLR(made["optimizer"], period)}

        call.replace_process()
        caplog.clear()
        live = Live(call.restarted(), build, str(tmp_path), every=2, seed=...)
        for step in live.steps(5):
            step_of(live.model, step)
            live.commit(live.optimizer.step, live.schedule.step, live.optimizer.zero_grad)
        return [record.message for record in caplog.records if record.name == "seamark"]

    continues = f"the training continues from step 5, which is saved in {tmp_path}"
    assert run(0.01, 2, 1) == []
    assert run(0.01, 2, 1) == [
        continues,
        "live.steps(5) is skipped, because the saved run has already reached that step",
    ]
    assert run(0.5, 3, 7)[0] == (
        f"{continues}, with its original settings: schedule step_size is 2, not 3; optimizer lr is 0.01, not 0.5; "
        "the seed is 1, not 7. For a new run, name another directory"
    )
