"""What loops for torchft use, between two replica groups of one process. The answers are those of torchft 0.2.0."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
import torch.distributed as dist
from torch import nn

import seamarkd.lighthouse
from seamark import torchft
from seamark.torchft.checkpointing.http_transport import HTTPTransport
from seamark.torchft.manager import WorldSizeMode
from support.standalone import wait_for
from support.suite import free_ports
from support.torch_versions import needs_init_sync

pytestmark = pytest.mark.replicas

LONG = 30.0


@pytest.fixture
def manager(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., torchft.Manager]]:
    """Makes managers of replica groups of one rank."""
    for name in ("MASTER_ADDR", "MASTER_PORT", "SEAMARK_LIGHTHOUSE_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    with seamarkd.lighthouse.serve(join_timeout=LONG) as lighthouse, ExitStack() as managers:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", lighthouse.address.replace("tcp", "http"))

        def make(name: str, model: nn.Module | None = None, **options: Any) -> torchft.Manager:
            functions = (model.load_state_dict, model.state_dict) if model else (lambda state: None, dict)
            defaults = {"min_replica_size": 1, "timeout": LONG, "quorum_timeout": LONG, "rank": 0, "world_size": 1}
            group = options.pop("pg", None) or torchft.ProcessGroupGloo(LONG)
            made = torchft.Manager(group, *functions, **(defaults | {"replica_id": name} | options))
            managers.callback(made.shutdown)
            return made

        yield make


def together(work: Callable[[str], Any]) -> list[Any]:
    """The results of the replica groups a and b, which work at the same time."""
    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(work, "ab"))


def pair(
    make: Callable[..., torchft.Manager], models: dict[str, nn.Module], **options: Any
) -> dict[str, torchft.Manager]:
    """The managers of a and b. The lighthouse has heard both, so that the first quorum waits for them."""
    made = {name: make(name, model, use_async_quorum=False, **options) for name, model in models.items()}
    for one in made.values():
        thread = one._manager_thread
        assert thread is not None
        wait_for("an answer to a heartbeat", lambda core=thread._core: core._epoch)
    return made


def parameters(model: nn.Module) -> torch.Tensor:
    return torch.cat([one.detach().reshape(-1) for one in model.parameters()])


def test_a_step_alone(manager: Callable[..., torchft.Manager], caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    a = manager("a", checkpoint_transport=HTTPTransport(timeout=1.0, num_chunks=0), port=1, quorum_retries=3)
    assert "Manager ignores port, checkpoint_transport, quorum_retries" in caplog.text
    assert (a.num_participants(), a.participating_rank()) == (0, None)
    assert a.start_quorum(shrink_only=True) is None
    assert (a.num_participants(), a.participating_rank()) == (1, 0), "both wait for the quorum"
    with pytest.raises(ValueError, match="can't average a tensor of torch.int64"):
        a.allreduce(torch.ones(2, dtype=torch.int64))
    assert a.errored() is None
    count = torch.ones(2, dtype=torch.int64)
    a.allreduce(count, reduce_op=dist.ReduceOp.SUM).wait()
    a.allreduce(torch.ones(2), True, dist.ReduceOp.AVG).wait()
    assert a.should_commit()
    assert a.state_dict() == {"step": 1, "batches_committed": 1}
    a.load_state_dict({"step": 7, "batches_committed": 9})
    a.start_quorum()
    assert a.should_commit()
    assert a.state_dict() == {"step": 8, "batches_committed": 10}


def test_too_few_replica_groups_commit_nothing(manager: Callable[..., torchft.Manager]) -> None:
    a = manager("a", min_replica_size=2, use_async_quorum=False, world_size_mode=WorldSizeMode.FIXED_WITH_SPARES)
    for _ in range(2):
        a.start_quorum()
        assert (a.num_participants(), a.should_commit(), a.current_step()) == (1, False, 0)


def test_the_arguments_of_the_manager_have_the_names_and_the_order_of_torchft() -> None:
    def positional(function: Callable[..., Any]) -> str:
        found = inspect.signature(function).parameters.values()
        return " ".join(argument.name for argument in found if argument.kind is argument.POSITIONAL_OR_KEYWORD)

    assert positional(torchft.Manager) == (
        "pg load_state_dict state_dict min_replica_size use_async_quorum timeout quorum_timeout connect_timeout rank "
        "world_size world_size_mode store_addr store_port lighthouse_addr replica_id port hostname heartbeat_interval "
        "checkpoint_transport init_sync max_retries quorum_retries"
    )
    assert positional(torchft.Manager.start_quorum) == "self allow_heal shrink_only timeout"
    assert positional(torchft.Manager.allreduce) == "self tensor should_quantize reduce_op"
    assert positional(torchft.Manager.should_commit) == "self timeout"


def test_the_optimizer_skips_failed_steps_until_there_are_more_than_max_retries(
    manager: Callable[..., torchft.Manager],
) -> None:
    model = nn.Linear(1, 1)
    a = manager("a", model, max_retries=1)
    optimizer = torchft.Optimizer(a, torch.optim.SGD(model.parameters(), lr=1.0))
    before = parameters(model)

    def failed_step() -> None:
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        a.report_error(error := OSError("a collective has failed"))
        assert a.errored() is error
        optimizer.step()

    failed_step()
    with pytest.raises(RuntimeError, match="max_retries"):
        failed_step()
    assert a.current_step() == 0
    assert torch.equal(parameters(model), before)


def participants_while_one_group_is_late(make: Callable[..., torchft.Manager], **options: Any) -> list[int]:
    """How many groups a and b find in their first step. The third one sends heartbeats, but asks for no quorum."""
    managers = pair(make, {name: nn.Linear(1, 1) for name in ("a", "b", "late")}, **options)

    def step(name: str) -> int:
        managers[name].start_quorum(True, False, LONG / 2)
        return managers[name].num_participants()

    return together(step)


def test_a_late_group_is_left_out_after_the_join_timeout_of_the_lighthouse(
    manager: Callable[..., torchft.Manager], tmp_path: Path
) -> None:
    address, events = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
    command = [sys.executable, "-c", "from seamarkd.lighthouse.main import main; main()", "--join-timeout", "0.1"]
    places = {f"XDG_{name}": str(tmp_path) for name in ("RUNTIME_DIR", "STATE_HOME", "CONFIG_HOME")}
    with subprocess.Popen([*command, "--address", address, "--events", events], env=os.environ | places) as lighthouse:
        try:
            assert participants_while_one_group_is_late(manager, lighthouse_addr=address) == [2, 2]
        finally:
            lighthouse.terminate()


def test_the_join_timeout_of_the_managers_replaces_that_of_the_lighthouse(
    manager: Callable[..., torchft.Manager],
) -> None:
    assert participants_while_one_group_is_late(manager, lighthouse_join_timeout_seconds=0.1) == [2, 2]


def test_the_heartbeat_interval_has_two_names(manager: Callable[..., torchft.Manager]) -> None:
    def interval(name: str, **options: Any) -> float:
        thread = manager(name, **options)._manager_thread
        assert thread is not None
        return thread._core._settings.heartbeat_interval

    assert interval("a", heartbeat_interval=0.3) == 0.3
    assert interval("b", heartbeat_interval=0.3, lighthouse_heartbeat_interval_seconds=0.5) == 0.5
    with pytest.raises(ValueError, match="lighthouse_heartbeat_interval_seconds is 9: it has to be between"):
        manager("c", lighthouse_heartbeat_interval_seconds=9.0)


def test_baby_gloo_averages_without_a_process_of_its_own(manager: Callable[..., torchft.Manager]) -> None:
    def group(name: str) -> float:
        value = torch.tensor([float("ab".index(name))])
        managers[name].start_quorum()
        managers[name].allreduce(value).wait()
        assert managers[name].should_commit()
        return value.item()

    managers = {}
    for name in "ab":
        managers |= pair(manager, {name: nn.Linear(1, 1)}, pg=torchft.ProcessGroupBabyGloo(LONG))
    children = psutil.Process().children()
    assert together(group) == [0.5, 0.5]
    assert set(psutil.Process().children()) <= set(children)


@pytest.mark.parametrize("name", ["ProcessGroupXCCL", "ProcessGroupBabyXCCL"])
def test_a_group_for_intel_gpus_can_be_imported_but_is_refused_when_it_is_made(name: str) -> None:
    kind = getattr(torchft, name)
    with pytest.raises(NotImplementedError, match=f"{name}: .* can't use XCCL. Use ProcessGroupGloo"):
        kind(timeout=LONG)


def test_all_registered_parts_of_the_state_are_healed(manager: Callable[..., torchft.Manager]) -> None:
    def group(name: str) -> tuple[torch.Tensor, int]:
        made, other = managers[name], torch.full((2,), float(ord(name)))
        made.register_state_dict_fn("other", other.copy_, lambda: other)
        with pytest.raises(ValueError, match="has a part 'other' already"):
            made.register_state_dict_fn("other", other.copy_, lambda: other)
        made.start_quorum()
        made.allreduce(torch.ones(1)).wait()
        assert made.should_commit()
        return other, made.num_participants()

    managers = pair(manager, {name: nn.Linear(1, 1) for name in "ab"})
    (first, count), (second, _) = together(group)
    assert torch.equal(first, second)
    assert count == 2


def test_a_group_with_sharded_parameters_heals(manager: Callable[..., torchft.Manager], mesh: Any) -> None:
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor

    def sharded() -> nn.Module:
        model = nn.Linear(2, 2)
        for name, value in list(model.named_parameters()):
            model.register_parameter(name, nn.Parameter(distribute_tensor(value.detach(), mesh, [Shard(0)])))
        return model

    def group(name: str) -> None:
        managers[name].disallow_state_dict_read()  # from now on, a copy is sent
        managers[name].allow_state_dict_read()
        managers[name].start_quorum()
        managers[name].allreduce(torch.ones(1)).wait()  # both have healed
        assert managers[name].errored() is None
        assert managers[name].should_commit()

    models = {name: sharded() for name in "ab"}
    managers = pair(manager, models)
    together(group)
    for first, second in zip(*(one.parameters() for one in models.values()), strict=True):
        assert isinstance(first, DTensor)
        assert torch.equal(first.full_tensor(), second.full_tensor())


def test_a_group_whose_state_has_other_parts_says_so(manager: Callable[..., torchft.Manager]) -> None:
    a = manager("a")
    a.register_state_dict_fn("mine", lambda state: None, dict)
    with pytest.raises(
        ValueError, match="has the parts .'default', 'mine'., and that of the other one has .'default'."
    ):
        a._load_registered({"default": {}})


def test_the_state_is_not_read_during_a_step(manager: Callable[..., torchft.Manager]) -> None:
    model = nn.Linear(1, 1)
    a = manager("a", model)
    a.disallow_state_dict_read()
    a.disallow_state_dict_read()
    with ThreadPoolExecutor(1) as threads:
        pending = threads.submit(a._state_to_send)
        with torch.no_grad():
            model.weight.fill_(5.0)
        assert not pending.done()
        a.allow_state_dict_read()
        a.allow_state_dict_read()
        read = pending.result(LONG)
    with torch.no_grad():
        model.weight.fill_(6.0)
    assert read["default"]["weight"].item() == 5.0, "a copy: sending it takes longer"


class Partly(nn.Module):
    """Uses one of its layers, and never the third."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(2, 2) for _ in range(3)])

    def forward(self, x: torch.Tensor, layer: int) -> torch.Tensor:
        return self.layers[layer](x)


@needs_init_sync
def test_gradients_are_averaged_although_each_group_uses_other_parameters(
    manager: Callable[..., torchft.Manager],
) -> None:
    models = {name: Partly() for name in "ab"}
    managers = pair(manager, models)

    def group(name: str) -> list[torch.Tensor | None]:
        model = torchft.DistributedDataParallel(managers[name], models[name])
        optimizer = torchft.Optimizer(managers[name], torch.optim.SGD(model.parameters(), lr=0.1))
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(1, 2), "ab".index(name)).sum().backward()
            optimizer.step()
            schedule.step()
        assert managers[name].state_dict() == {"step": 3, "batches_committed": 6}
        return [layer.weight.grad for layer in models[name].layers]

    first, second = together(group)
    assert first[2] is second[2] is None
    for layer in (0, 1):
        assert torch.equal(first[layer], torch.full((2, 2), 0.5))
        assert torch.equal(second[layer], torch.full((2, 2), 0.5))
    assert torch.equal(parameters(models["a"]), parameters(models["b"]))


@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize("bucket", [False, True])
def test_diloco_moves_the_shared_parameters_by_the_average(
    manager: Callable[..., torchft.Manager], delay: int, bucket: bool
) -> None:
    models = {name: nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)) for name in "ab"}
    managers = pair(manager, models)

    def group(name: str) -> None:
        model = models[name]
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        outer = [torch.optim.SGD(one.parameters(), lr=1.0) for one in model]
        with torchft.DiLoCo(
            managers[name],
            list(model),
            inner,
            outer,
            sync_every=6,
            use_bucketization=bucket,
            should_quantize=True,
            fragment_sync_delay=delay,
        ):
            for _ in range(12):
                inner.zero_grad()
                model(torch.full((1, 2), float("ab".index(name)))).sum().backward()
                inner.step()

    together(group)
    assert [one.current_step() for one in managers.values()] == [4, 4]
    first, second = models.values()
    assert torch.equal(parameters(first[1]), parameters(second[1])), "the fragment that was synchronised last"


def test_local_sgd_averages_the_parameters(manager: Callable[..., torchft.Manager]) -> None:
    models = {name: nn.Linear(1, 1, bias=False) for name in "ab"}
    managers = pair(manager, models, init_sync=False)

    def group(name: str) -> float:
        model = models[name]
        with torch.no_grad():
            model.weight.fill_(1.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with torchft.LocalSGD(managers[name], model, optimizer, sync_every=2):
            for _ in range(2):
                optimizer.zero_grad()
                model(torch.full((1, 1), float("ab".index(name)))).sum().backward()
                optimizer.step()
        return model.weight.item()

    assert together(group) == [0.0, 0.0], "one has stayed at 1, and the other one has come to -1"


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ({"sync_every": 3}, "sync_every=3 has to be a multiple of the number of fragments, 2"),
        ({"sync_every": 4, "fragment_sync_delay": 2}, "fragment_sync_delay=2 has to be less than the 2 steps"),
        ({"sync_every": 4, "fragment_update_alpha": 2.0}, "fragment_update_alpha=2 has to be between 0 and 1"),
        ({"sync_every": 4, "outer_optimizer": []}, "there are 0 outer optimizers for 2 fragments"),
    ],
)
def test_diloco_refuses_what_can_not_work(
    manager: Callable[..., torchft.Manager], arguments: dict[str, Any], sentence: str
) -> None:
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ValueError, match=sentence):
        torchft.DiLoCo(
            manager("a", use_async_quorum=False),
            list(model),
            optimizer,
            **({"outer_optimizer": optimizer} | arguments),
        )


def test_diloco_needs_a_group_that_heals_first(manager: Callable[..., torchft.Manager]) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ValueError, match="use_async_quorum=False"):
        torchft.DiLoCo(manager("a"), [model], optimizer, optimizer, 1)


def test_a_sample_belongs_to_one_rank_of_one_group() -> None:
    data = list(range(12))
    parts = [
        set(torchft.DistributedSampler(data, group, 3, rank, 2, shuffle=False)) for group in range(3) for rank in (0, 1)
    ]
    assert sorted(one for part in parts for one in part) == data
