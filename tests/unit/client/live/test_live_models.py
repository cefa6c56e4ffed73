"""Models as people write them: after a fault, the process that lives and a new one both get the undisturbed result."""

from __future__ import annotations

import random
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedules
from torch.utils._pytree import tree_map_only

from seamark._storage.disk.disk_storage import wait_for_writes
from seamark.checkpoints import CheckpointError
from seamark.inprocess.exceptions import RestartAbort
from seamark.live.live import Live
from support.torch_versions import needs_fsdp2_on_cpus


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Dropout(), nn.Linear(4, 4))
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, values, step):
        self.observe(values, step)
        return self.layers(values) + self.mean.sum()

    def observe(self, values, step):
        """Runs in the forward pass."""

    def update(self):
        """Runs in the commit."""


class AssignsBuffer(Plain):
    def observe(self, values, step):
        self.mean = 0.9 * self.mean + values.mean(0)


class WritesToData(Plain):
    def observe(self, values, step):
        self.mean.data.add_(values.mean(0))


class WritesToDataInCommit(Plain):
    def update(self):
        self.mean.data.add_(1)


class GrowsBuffer(Plain):
    def observe(self, values, step):
        self.mean = torch.cat([self.mean, values[0]])


class FillsBuffersLate(Plain):
    def __init__(self):
        super().__init__()
        self.register_buffer("early", None)
        self.register_buffer("late", None)

    def observe(self, values, step):
        self.early = values[0] if self.early is None else self.early + 1
        if step >= 2:
            self.late = values[1] if self.late is None else self.late + 1


class DropsBuffer(Plain):
    def __init__(self):
        super().__init__()
        self.register_buffer("first", torch.ones(1))

    def observe(self, values, step):
        if step == 1:
            self.first = None


class GrowsCache(Plain):
    """As a rotary embedding does."""

    def __init__(self):
        super().__init__()
        self.length = 1
        self.register_buffer("table", torch.arange(1.0), persistent=False)

    def observe(self, values, step):
        if step >= self.length:
            self.length = step + 1
            self.register_buffer("table", torch.arange(step + 1.0), persistent=False)
        self.mean.add_(self.table[step])


class HasExtraState(Plain):
    updates = 0

    def update(self):
        self.updates += 1

    def get_extra_state(self):
        return self.updates

    def set_extra_state(self, state):
        self.updates = state


class FreezesOnce(Plain):
    def observe(self, values, step):
        if step == 1:
            self.layers[0].requires_grad_(False)


class EndsDropoutOnce(Plain):
    def observe(self, values, step):
        if step == 1:
            self.layers[1].eval()


class HidesParameter(Plain):
    """Only the optimizer knows it."""

    def __init__(self):
        super().__init__()
        self.hidden = [nn.Parameter(torch.ones(1))]

    def forward(self, values, step):
        return self.layers(values) * self.hidden[0]


def objects_of(kind):
    torch.manual_seed(0)
    model = kind()
    parameters = [*model.parameters(), *getattr(model, "hidden", ())]
    return {"model": model, "optimizer": torch.optim.SGD(parameters, lr=0.01, momentum=0.9)}


def train(call, build, directory, *, until=4, fault_at=-1, update=lambda live: live.model.update()):
    live = Live(call.restarted(), build, str(directory), every=2, seed=0)
    for step in live.steps(until):
        live.model(torch.randn(8, 4), step).square().mean().backward()
        if step == fault_at:
            wait_for_writes()
            break
        live.commit(live.optimizer.step, lambda: update(live), live.optimizer.zero_grad)
    return live


def values_of(stateful):
    return tree_map_only(torch.Tensor, torch.Tensor.tolist, stateful.state_dict())


@pytest.mark.parametrize("process", ["same", "new"])
@pytest.mark.parametrize("kind", Plain.__subclasses__())
def test_a_fault_changes_no_result(call, tmp_path: Path, kind, process) -> None:
    undisturbed = values_of(train(call, lambda: objects_of(kind), "").model)
    call.replace_process()
    train(call, lambda: objects_of(kind), tmp_path, fault_at=2)
    if process == "new":
        call.replace_process()
    assert values_of(train(call, lambda: objects_of(kind), tmp_path).model) == undisturbed


def test_ddp_can_wrap_a_model_that_the_loop_has_frozen(call) -> None:
    """As the discriminator of a GAN is at the end of each step."""
    train(call, lambda: objects_of(Plain), "", until=1, update=lambda live: live.model.requires_grad_(False))
    live = Live(call.restarted(), dict, "", every=2, seed=0)
    nn.parallel.DistributedDataParallel(live.model)
    assert next(live.steps(2)) == 1
    assert not live.model.layers[0].weight.requires_grad


def test_a_scaler_may_be_disabled(call) -> None:
    live = train(call, lambda: {**objects_of(Plain), "scaler": torch.amp.GradScaler("cpu", enabled=False)}, "")
    assert live.step == 4


class Chance(random.Random):
    """Its state has to be a tuple."""

    def state_dict(self):
        return {"state": self.getstate()}

    def load_state_dict(self, state):
        self.setstate(state["state"])


def test_a_new_process_restores_an_object_whose_state_has_tuples(call, tmp_path: Path) -> None:
    first = train(call, lambda: {**objects_of(Plain), "chance": Chance(1)}, tmp_path)
    call.replace_process()
    again = train(call, lambda: {**objects_of(Plain), "chance": Chance(2)}, tmp_path)
    assert again.chance.random() == first.chance.random()


class Average:
    def __init__(self, model):
        self._parameters = list(model.parameters())
        self.weights = [parameter.detach().clone() for parameter in self._parameters]

    def update(self):
        for average, parameter in zip(self.weights, self._parameters, strict=True):
            average.lerp_(parameter.detach(), 0.5)

    def state_dict(self):
        return {"weights": self.weights}

    def load_state_dict(self, state):
        self.weights = state["weights"]


@needs_fsdp2_on_cpus
def test_an_average_of_a_partly_sharded_model_stays_sharded(call) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def build():
        torch.manual_seed(0)
        model = Plain()
        fully_shard(model.layers[0], mesh=init_device_mesh("cpu", (1,)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        return {"model": model, "optimizer": optimizer, "average": Average(model)}

    def average(**more):
        live = train(call, build, "", update=lambda live: live.average.update(), **more)
        return live.average.weights[0].full_tensor().tolist()

    undisturbed = average()
    call.replace_process()
    assert average(fault_at=2) != undisturbed
    assert average() == undisturbed


@pytest.mark.parametrize("when", ["before", "in", "after"])
def test_a_large_object_that_changes_outside_of_the_commit_is_named(call, caplog, monkeypatch, when) -> None:
    monkeypatch.setattr("seamark._state.own_state.LIMIT", 100)
    live = Live(call.restarted(), lambda: {"chance": Chance(1)}, "", every=9, seed=0)
    changes = {"before": int, "in": int, "after": int, when: live.chance.random}
    for _ in live.steps(2):
        changes["before"]()
        live.commit(changes["in"])
        changes["after"]()
    assert caplog.text.count("chance was changed outside of live.commit()") == (when != "in")


def test_the_last_step_is_saved_although_its_writer_was_killed(call, tmp_path: Path) -> None:
    train(call, lambda: objects_of(Plain), tmp_path)
    for path in tmp_path.glob("step_00000004.*"):
        path.unlink()
    live = train(call, lambda: objects_of(Plain), tmp_path)
    saved = torch.load(tmp_path / "step_00000004.pt")
    assert torch.equal(saved["model"]["layers.0.weight"], live.model.layers[0].weight)


def test_a_training_whose_result_is_not_saved_does_not_succeed(call, tmp_path: Path) -> None:
    (tmp_path / "step_00000004.pt").write_text("of another program")
    with pytest.raises(CheckpointError, match=r"step 4, the last one, is not saved: .*step_00000004.pt is in the way"):
        train(call, lambda: objects_of(Plain), tmp_path)
    assert (tmp_path / "step_00000004.pt").read_text() == "of another program"


def test_a_finished_training_can_run_again_and_go_on(call, tmp_path: Path, caplog) -> None:
    taken = []
    for until in (3, 3, 5):
        call.replace_process()
        live = Live(call.restarted(), lambda: objects_of(Plain), str(tmp_path), every=2, seed=0)
        batches = live.data(range(9))
        for _ in live.steps(until):
            taken.append(next(batches))
            live.commit()
    assert taken == [0, 1, 2, 3, 4]
    assert "not saved" not in caplog.text
    assert list(live.steps(4)) == []
    assert "a live.steps(N) loop runs no steps" in caplog.text
    assert list(Live(call.restarted(), dict, str(tmp_path), every=2, seed=0).steps(4)) == []
    assert "the restored state is from step 5, later than the end of live.steps(4)" in caplog.text


@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer: schedules.SequentialLR(
            optimizer, [schedules.LinearLR(optimizer), schedules.MultiStepLR(optimizer, [1])], [3]
        ),
        lambda optimizer: schedules.LambdaLR(optimizer, lambda step: np.cos(step / 9)),
    ],
    ids=["a Counter", "numbers of numpy"],
)
def test_a_new_process_continues_a_learning_rate_schedule(call, tmp_path: Path, schedule) -> None:
    def build():
        objects = objects_of(Plain)
        return {**objects, "schedule": schedule(objects["optimizer"])}

    def rate(directory, until):
        call.replace_process()
        return train(
            call, build, directory, until=until, update=lambda live: live.schedule.step()
        ).schedule.get_last_lr()

    assert rate(tmp_path, 2) != rate(tmp_path, 5) == rate("", 5)


def test_a_new_process_gets_the_groups_that_an_optimizer_has_gained(call, tmp_path: Path) -> None:
    def build():
        model = objects_of(Plain)["model"]
        return {"model": model, "optimizer": torch.optim.Adam(model.layers[2].parameters())}

    def update(live):
        live.model.zero_grad()
        if live.step == 0:
            live.optimizer.add_param_group({"params": live.model.layers[0].parameters(), "lr": 0.5})

    def weights(directory, until):
        call.replace_process()
        return values_of(train(call, build, directory, until=until, update=update).model)

    assert weights(tmp_path, 2) != weights(tmp_path, 4) == weights("", 4)


def test_a_change_after_the_commit_ends_the_job(call) -> None:
    """After a restart the change would be gone, and the training would go on."""
    live = Live(call.restarted(), lambda: objects_of(Plain), "", every=9, seed=0)
    with pytest.raises(RestartAbort, match="a hyperparameter of optimizer"):
        for _ in live.steps(2):
            live.commit()
            live.optimizer.param_groups[0]["lr"] /= 2


@pytest.mark.parametrize("kind", [pytest.param("sharded", marks=needs_fsdp2_on_cpus), "fused"])
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_step_of_an_optimizer_outside_of_the_commit_ends_the_job(call, kind, when) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def build():
        model = nn.Linear(4, 4)
        if kind == "sharded":
            fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
        return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), fused=kind == "fused")}

    live = Live(call.restarted(), build, "", every=9, seed=0)
    with pytest.raises(RestartAbort, match=r"was changed outside of live.commit\(\), at step 0"):
        for _ in live.steps(1):
            live.model(torch.ones(1, 4)).sum().backward()
            if when == "before":
                live.optimizer.step()
            live.commit(lambda: None)
            live.optimizer.step()


@pytest.mark.parametrize("adds_up", [True, False])
def test_gradients_that_add_up_over_steps_are_named(call, caplog, adds_up) -> None:
    live = Live(call.restarted(), lambda: objects_of(Plain), "", every=9, seed=0)
    for step in live.steps(4):
        if not (adds_up and step % 2):
            live.optimizer.zero_grad()
        live.model(torch.ones(1, 4), step).sum().backward()
        live.commit(live.optimizer.step if step % 2 else live.model.update)
    assert caplog.text.count("adds to gradients of the step before") == adds_up


@pytest.mark.parametrize("kind", ["float32 in the state of a bfloat16 model", "channels_last and fused"])
def test_a_loaded_optimizer_computes_as_the_one_that_was_saved(kind: str) -> None:
    from seamark._state.encoding import pack, unpack
    from seamark._state.training_state import TrainingState

    def build() -> TrainingState:
        torch.manual_seed(0)
        model = torch.nn.Conv2d(3, 4, 2)
        if "bfloat16" in kind:
            return TrainingState({"model": model.bfloat16(), "optimizer": torch.optim.NAdam(model.parameters())})
        model.to(memory_format=torch.channels_last)
        return TrainingState({"model": model, "optimizer": torch.optim.AdamW(model.parameters(), fused=True)})

    def step(state: TrainingState) -> list[object]:
        model, optimizer = state.objects.values()
        model(torch.arange(27.0).view(1, 3, 3, 3).to(model.weight.dtype)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        tensors = [model.weight, *optimizer.state[model.weight].values()]
        return [(tensor.dtype, tensor.stride(), tensor.tolist()) for tensor in tensors]

    sender, receiver = build(), build()
    step(sender)
    skeleton, tensors = pack(sender.packed())
    receiver.load(unpack(skeleton, lambda empty: empty.copy_(tensors.pop(0))))
    assert step(receiver) == step(sender)


@pytest.mark.parametrize("zeroed", ["never", "to None", "in place"])
def test_gradients_that_are_never_deleted_are_named(call, caplog, zeroed) -> None:
    live = Live(call, lambda: objects_of(Plain), "", every=9, seed=0)
    for step in live.steps(3):
        loss = live.model(torch.ones(9, 4), step).sum()
        if zeroed != "never":
            live.optimizer.zero_grad(set_to_none=zeroed == "to None")
        loss.backward()
        live.commit(live.optimizer.step)
    assert ("adds to gradients of the step before" in caplog.text) == (zeroed == "never")


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_write_to_data_outside_of_the_commit_is_named(call, caplog, when) -> None:
    live = Live(call, lambda: objects_of(Plain), "", every=9, seed=0)
    for _ in live.steps(1):
        live.model.layers[2].bias.data.add_(when == "before")
        live.commit()
        live.model.layers[2].bias.data.add_(when == "after")
    assert "model.layers.2.bias was changed outside of live.commit()" in caplog.text


@pytest.mark.parametrize("where", ["in the commit", "after it", "nowhere"])
def test_a_model_that_build_does_not_return_is_found_inside_a_helper(call, caplog, where) -> None:
    live = Live(call, lambda: objects_of(Plain), "", every=9, seed=0)

    class Helper:
        def __init__(self):
            self.shadow = nn.Linear(4, 4)

        @torch.no_grad()
        def follow(self, now):
            self.shadow.weight.data.lerp_(live.model.layers[0].weight, 0.1 if where == now else 0.0)

    helper = Helper()
    ends = pytest.raises(RestartAbort, match=r"changes a Linear that build\(\) does not return")
    with ends if where == "in the commit" else nullcontext():
        for _ in live.steps(1):
            live.commit(partial(helper.follow, "in the commit"))
            helper.follow("after it")
    assert ("the loop changes a Linear that build() does not return" in caplog.text) == (where == "after it")


def test_the_state_of_a_communication_hook_is_named(call, caplog) -> None:
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    live = Live(call, lambda: objects_of(Plain), "", every=9, seed=0)
    ddp = nn.parallel.DistributedDataParallel(live.model)
    ddp.register_comm_hook(PowerSGDState(None), powerSGD_hook)
    for _ in live.steps(1):
        live.commit()
    assert "a failure resets the PowerSGDState of DDP's communication hook" in caplog.text


@pytest.mark.parametrize("training", [True, False])
def test_a_teacher_whose_statistics_change_is_named(call, caplog, training) -> None:
    live = Live(call, lambda: objects_of(Plain), "", every=9, seed=0)
    teacher = nn.BatchNorm1d(4).requires_grad_(False).train(training)
    for _ in live.steps(1):
        teacher(torch.randn(8, 4))
        live.commit()
    assert ("the loop changes a BatchNorm1d that build() does not return" in caplog.text) == training


@pytest.mark.parametrize("saves_it", [True, False])
def test_an_optimizer_inside_another_one_is_named_unless_that_saves_it(call, caplog, saves_it) -> None:
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner):
            super().__init__(inner.param_groups, {})
            self.inner = inner

        def step(self):
            self.inner.step()

        def state_dict(self):
            return self.inner.state_dict() if saves_it else super().state_dict()

    def build():
        objects = objects_of(Plain)
        return {**objects, "optimizer": Wrapper(objects["optimizer"])}

    train(call, build, "")
    assert ("optimizer.state_dict() leaves out the state of the SGD inside it" in caplog.text) != saves_it
