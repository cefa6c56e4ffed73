"""Live state when the ranks return to a saved step: only what belongs together is used."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.standalone import standalone
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = pytest.mark.inprocess

HEAD = """
import dataclasses, json, os, pathlib, shutil
import seamark, torch, torch.distributed as dist

HOME = pathlib.Path(__file__).parent
os.environ["SEAMARK_MEMORY_FD"] = ""  # as if each host had lost its memory

def say(*what):
    if dist.get_rank() == 0:
        with open(HOME / "said", "a") as file:
            file.write(json.dumps(what) + "\\n")
"""

SHARDS = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

CKPT = HOME / "ckpt"

def build():
    model = torch.nn.Linear(1, 2, bias=False)
    torch.nn.init.zeros_(model.weight)
    return {"model": fully_shard(model, mesh=init_device_mesh("cpu", (2,)))}

def attempt(call, name, *, adds, before=lambda: None, until=4):
    dist.barrier()
    if dist.get_rank() == 0:
        before()
    dist.barrier()
    call.kept_live, call._trainings = None, (-1, 0)  # as if all processes had begun again
    live = call.live(build, str(CKPT), every=2)
    first = live.step
    for _ in live.steps(until):
        live.commit(lambda: live.model.weight.data.add_(adds))
    say(name, first, live.model.weight.full_tensor().flatten().tolist())

def lose_a_part():
    shutil.copytree(CKPT / "shard-0", HOME / "first")
    for path in CKPT.glob("shard-1/step_00000004.*"):
        path.unlink()

def bring_back_the_first_attempt():
    shutil.copytree(HOME / "first", CKPT / "shard-0", dirs_exist_ok=True)

def lose_all_files_of_a_part():
    for path in CKPT.glob("shard-1/step_*"):
        path.unlink()

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    attempt(call, "first", adds=1)
    attempt(call, "second", adds=10, before=lose_a_part)
    attempt(call, "result of the second", adds=0)
    attempt(call, "parts of two attempts", adds=100, before=bring_back_the_first_attempt)
    attempt(call, "a part was never saved", adds=1000, before=lose_all_files_of_a_part)
    attempt(call, "a directory is missing", adds=0, before=lambda: (CKPT / "shard-1").rename(HOME / "elsewhere"))

train()
"""

EMPTIED = (
    SHARDS.partition("@seamark")[0]
    + """
@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    attempt(call, "first", adds=1, until=8)
    attempt(call, "second", adds=1, before=lose_all_files_of_a_part)

train()
"""
)

SPARE = """
def two_ranks_in_iteration_1(ranks):
    return dataclasses.replace(ranks, active_world_size=2 if call_of_train and call_of_train.iteration == 0 else 3)

call_of_train = None

@seamark.Wrapper(rank_assignment=two_ranks_in_iteration_1)
def train(call: seamark.CallWrapper):
    global call_of_train
    call_of_train = call
    dist.init_process_group("gloo")
    live = call.live(lambda: {"model": torch.nn.Linear(1, 1)}, str(HOME / "ckpt"), every=2)
    say(dist.get_world_size(), live.step)
    for _ in live.steps(2 * (call.iteration + 1)):
        live.commit()
    if call.iteration == 1:
        call.kept_live = None  # as if both processes were replaced
    dist.barrier()
    if call.iteration < 2 and dist.get_rank() == 0:
        raise ValueError(f"the end of iteration {call.iteration}")

train()
"""


def script(home: Path, text: str) -> Path:
    (home / "script.py").write_text(HEAD + text)
    return home / "script.py"


def said(home: Path) -> list[list[object]]:
    return [json.loads(line) for line in (home / "said").read_text().splitlines()]


@needs_fsdp2_on_cpus
def test_a_saved_step_has_the_parts_of_one_attempt(tmp_path: Path) -> None:
    with standalone(tmp_path, "--nproc-per-node", "2", script=script(tmp_path, SHARDS)) as run:
        code, text, logs = run.finish(), run.text(), run.logs()
    assert said(tmp_path) == [
        ["first", 0, [4, 4]],
        ["second", 2, [22, 22]],
        ["result of the second", 4, [22, 22]],
        ["parts of two attempts", 2, [202, 202]],
        ["a part was never saved", 0, [4000, 4000]],
    ], text + logs
    assert "the saved step 4 is skipped" in logs
    assert code == 3
    assert "has parts of step 4, but no rank finds shard-1 in it" in text


@pytest.mark.long
@needs_fsdp2_on_cpus
def test_an_emptied_directory_of_a_part_ends_the_job_and_the_other_parts_stay(tmp_path: Path) -> None:
    with standalone(tmp_path, "--nproc-per-node", "2", script=script(tmp_path, EMPTIED)) as run:
        assert run.finish() == 3, run.text() + run.logs()
        assert "has only some parts of each of the steps 4, 6, 8" in run.text()
    assert len(list(tmp_path.glob("ckpt/shard-0/*.pt"))) == 3


@pytest.mark.long
def test_a_rank_that_was_a_spare_brings_no_old_state_back(tmp_path: Path) -> None:
    with standalone(tmp_path, "--nproc-per-node", "3", script=script(tmp_path, SPARE)) as run:
        assert run.finish() == 0, run.text() + run.logs()
    assert said(tmp_path) == [[3, 0], [2, 2], [3, 4]]
