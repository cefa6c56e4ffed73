"""Live state on two ranks that are not alike: each gets its own back, or the job is refused with the cause."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.standalone import standalone
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = pytest.mark.inprocess

HEAD = """
import copy, json, os, pathlib, signal
import seamark, torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

HOME, RANK = pathlib.Path(__file__).parent, int(os.environ["RANK"])

def say(name, what):
    (HOME / f"{name}-{RANK}.json").write_text(json.dumps(what))

def kill_once(name):
    if not (HOME / f"{name}-{RANK}").exists():
        (HOME / f"{name}-{RANK}").touch()
        os.kill(os.getpid(), signal.SIGKILL)

def objects(model, **more):
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5), **more}
"""

REFUSALS = """
def seeded(seed=0):
    torch.manual_seed(seed)
    return nn.Linear(2, 2)

def attempt(call, name, build, directory="", skips=-1, wrap=lambda model: model):
    try:
        live = call.live(build, directory)
        model = wrap(live.model)
        for step in live.steps(3):
            model(torch.ones(1, 2) * (RANK + 1)).square().sum().backward()
            if (step, RANK) != (skips, 1):
                live.commit(live.optimizer.step, live.optimizer.zero_grad)
        say(name, [one.tolist() for value in live.state.memory().values() for one in value.values()])
        say(f"{name}, shadow", [one.tolist() for one in live.state.objects.get("shadow", ())])
    except seamark.RestartAbort as error:
        say(name, error.reason)

def with_average():
    model = seeded(RANK)
    return objects(model, average=copy.deepcopy(model).requires_grad_(False), shadow=[model.bias.detach().clone()])

def with_counter():
    model = seeded()
    model.register_buffer("seen", torch.tensor(RANK))
    return objects(model)

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    ddp = DistributedDataParallel
    attempt(call, "directories", lambda: objects(seeded()), str(HOME / f"rank{RANK}"))
    attempt(call, "one skips", lambda: objects(seeded()), skips=1, wrap=ddp)
    attempt(call, "seeded by rank", with_average, wrap=ddp)
    attempt(call, "buffer", with_counter, wrap=lambda model: ddp(model, broadcast_buffers=False))

train()
"""

DIFFERING = """
def seeded(seed=0, width=2, *more):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(2, width), *more)

BUILDS = {
    "shapes": lambda: objects(seeded(0, 2 + RANK, nn.BatchNorm1d(2 + RANK))),
    "values": lambda: objects(seeded(RANK, 2, nn.BatchNorm1d(2))),
    "frozen expert": lambda: objects(seeded(), expert=seeded(RANK)[0].requires_grad_(False)),
    "local optimizer": lambda: objects(seeded()),
}

def loop(state, steps, commit, name=""):
    for step in steps:
        state["model"](torch.arange(6.0).view(3, 2).cos() * (RANK + 1)).sin().sum().backward()
        if name and (step, RANK) == (3, 1):
            kill_once(name)
        commit(state["optimizer"].step, state["optimizer"].zero_grad)
    modules = [module for module in state.values() if isinstance(module, nn.Module)]
    return [tensor.tolist() for module in modules for tensor in module.state_dict().values()]

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    for name, build in BUILDS.items():
        say(f"{name}, plain", loop(build(), range(5), lambda *updates: [update() for update in updates]))
        live = call.live(build, str(HOME / name))
        if live.step < 5:
            say(f"{name}, first step", live.step)
        say(name, loop(live.state.objects, live.steps(5), live.commit, name))

train()
"""

OWN = """
def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Dropout(), nn.Linear(2, 2))
    torch.manual_seed(7 + RANK)
    return objects(model, noise=torch.Generator().manual_seed(RANK), run={"hidden": torch.zeros(4, 2), "losses": []})

def loop(state, steps, commit, kill=lambda name, step, rank: None):
    ddp = DistributedDataParallel(state["model"], find_unused_parameters=True)
    for step in steps:
        if step == 3:
            ddp = DistributedDataParallel(state["model"].requires_grad_(True), find_unused_parameters=True)
        if step == 5:
            continue
        out = ddp(torch.randn(4, 2, generator=state["noise"]) + state["run"]["hidden"])
        state["run"]["hidden"] = out.detach()
        state["run"]["losses"].append(out.sum().item())
        kill("forward", step == 3, 1)
        out.square().mean().backward()
        kill("backward", step == 4, 1)
        kill("both", step == 7, RANK)
        commit(state["optimizer"].step, lambda: kill("commit", step == 10, 0), state["optimizer"].zero_grad)
    return state["model"][0].weight.tolist(), state["run"]["losses"]

def kill(name, is_due, rank):
    if is_due and rank == RANK:
        kill_once(name)

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    say("plain", loop(build(), range(12), lambda *updates: [update() for update in updates]))
    live = call.live(build, str(HOME / "ckpt"), every=2, seed=None)
    say("live", loop(live.state.objects, live.steps(12), live.commit, kill))

train()
"""

PARALLEL = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

class Nested(torch.optim.Adam):
    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state["inner"])

def build(divide):
    torch.manual_seed(0)
    model = divide(nn.Linear(2, 2), init_device_mesh("cpu", (2,)))
    return {"model": model, "optimizer": Nested(model.parameters(), lr=0.1)}

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    dist.new_group(backend="fake")
    shard = lambda model, mesh: fully_shard(model, mesh=mesh)
    split = lambda model, mesh: parallelize_module(model, mesh, ColwiseParallel())
    for name, divide in {"split": split, "sharded": shard, "killed": shard}.items():
        live = call.live(lambda: build(divide), every=2)
        for step in live.steps(5):
            inputs = torch.randn(4, 2)
            say(f"{name} inputs", inputs.tolist())
            if (name, step, RANK) == ("killed", 3, 1):
                kill_once(name)
            live.model(inputs).square().sum().backward()
            live.commit(live.optimizer.step, live.optimizer.zero_grad)
        say(name, live.model.weight.full_tensor().tolist())

train()
"""


def run_script(home: Path, text: str) -> tuple[dict[str, list[object]], str]:
    """What the two ranks have said, by name, and the terminal's text."""
    (home / "script.py").write_text(HEAD + text)
    with standalone(home, "--nproc-per-node", "2", script=home / "script.py") as run:
        assert run.finish() == 0, run.text() + run.logs()
        terminal = run.text()
    names = {path.name.removesuffix("-0.json") for path in home.glob("*-0.json")}
    return {name: [json.loads((home / f"{name}-{r}.json").read_text()) for r in (0, 1)] for name in names}, terminal


@pytest.mark.long
def test_stages_and_experts_of_each_rank_come_back_after_a_kill(tmp_path: Path) -> None:
    said, terminal = run_script(tmp_path, DIFFERING)
    for name, difference in {
        "shapes": "build() returns model.0.bias [2] on only one of the ranks 0 and 1",
        "values": "model.0.weight differs between the ranks before the first step",
        "frozen expert": "expert.weight differs between the ranks before the first step",
        "local optimizer": "model.0.weight differs between the ranks 0 and 1 after step 0",
    }.items():
        assert said[name] == said[f"{name}, plain"], name
        assert said[name][0] != said[name][1]
        assert said[f"{name}, first step"] in ([2, 2], [3, 3])
        assert f"{difference}, so each rank keeps a state of its own" in terminal


def test_ranks_that_disagree_are_refused_with_the_cause(tmp_path: Path) -> None:
    said, terminal = run_script(tmp_path, REFUSALS)
    for name, cause in {
        "directories": "the ranks give call.live() different directories",
        "one skips": "1 of 2 ranks have ended step 1 without live.commit()",
    }.items():
        assert all(cause in reason for reason in said[name]), name
    first, second = said["seeded by rank"]
    assert len(first) == 4
    assert first == second, "DDP says that they are equal, and so is their copy"
    assert said["seeded by rank, shadow"] == [[first[3]], [first[3]]]
    assert "buffers such as model.seen differ by rank" in terminal


def test_each_rank_gets_its_own_values_back_and_the_bits_are_those_of_the_plain_loop(tmp_path: Path) -> None:
    said, terminal = run_script(tmp_path, OWN)
    assert said["live"] == said["plain"]
    assert said["live"][0][1] != said["live"][1][1]
    assert {"forward-1", "backward-1", "both-0", "both-1", "commit-0"} <= {path.name for path in tmp_path.iterdir()}
    assert "may be stale" not in terminal


@pytest.mark.long
@needs_fsdp2_on_cpus
def test_ranks_of_a_split_layer_draw_alike_and_an_optimizer_may_have_its_own_format(tmp_path: Path) -> None:
    said, _ = run_script(tmp_path, PARALLEL)
    assert said["split inputs"][0] == said["split inputs"][1]
    assert said["sharded inputs"][0] != said["sharded inputs"][1]
    assert said["killed"] == said["sharded"]
    assert (tmp_path / "killed-1").exists()
