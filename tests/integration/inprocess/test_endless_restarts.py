"""What a restart in process can't mend: the process is replaced, and where that does not help the job ends."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.standalone import TORCH, standalone

pytestmark = pytest.mark.inprocess

SCRIPT = """
import os, sys
import seamark
import torch.distributed as dist

@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    dist.init_process_group("gloo")
    dist.barrier()
    print("entered", call.iteration, os.getpid(), flush=True)
    if sys.argv[1] == "mistake":
        {}["learning rate"]
    call.ping()
    if call.iteration == 0 and call.state.rank == 1:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    dist.barrier()

train()
"""


@pytest.mark.parametrize("fault", ["mistake", "context"])
def test_processes_are_replaced_at_the_third_time_or_at_once(fault: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "2", script=script, arguments=(fault,)) as run:
        code = run.finish()
        if fault == "context":
            assert code == 0, run.text() + run.logs()
            entered = [re.findall(r"entered (\d+) (\d+)", log) for log in run.logs().split("--- ")]
            processes = [{process for _, process in rank} for rank in entered if len(rank) == 2]
            assert [len(rank) for rank in processes] == [1, 2], "rank 1 alone is another process"
            return
        assert code == 1, run.text() + run.logs()
        iterations = [one["iteration"] for one in run.incidents()]
        assert iterations[:3] == [0, 1, 2]
        assert 100 in iterations
        assert re.search(
            r"first cause: rank . raised KeyError: 'learning rate', at \S*script.py:12 in train", run.text()
        )
        assert '{}["learning rate"]' in run.text(), "the traceback is on the terminal"


ODD_CALL = """
import seamark, torch, torch.distributed as dist

@seamark.Wrapper(idle_timeout=1, step_timeout=1)
def train() -> None:
    dist.init_process_group("gloo")
    for step in range(10):
        if (step, dist.get_rank()) == (5, 1):
            dist.recv(torch.ones(1), 0)
        dist.all_reduce(torch.ones(1))

train()
"""


@pytest.mark.long
def test_a_hang_at_the_same_step_ends_the_job_with_its_rank_and_line(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(ODD_CALL)
    with standalone(tmp_path, *TORCH, "--nproc-per-node", "3", script=script) as run:
        assert run.finish() == 1, run.text() + run.logs()
        last = next(line for line in run.text().splitlines() if " failed: " in line and line.startswith("job "))
    assert re.search(r"4 failures without .* it hangs: rank 1 .* different call [^;]*script.py:9 in train", last), last


OWN_CHECKPOINTS = """
import ctypes, sys, time
from pathlib import Path
import seamark, torch

path = Path(__file__).with_name("state.pt")

@seamark.Wrapper()
def train() -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer, first = torch.optim.SGD(model.parameters(), lr=0.1), 0
    if sys.argv[1] == "resumes" and path.exists():
        weights, first = torch.load(path)
        model.load_state_dict(weights)
    if sys.argv[1] == "saves again":
        torch.save((model.state_dict(), first), path)
    for step in range(first, 30):
        model(torch.ones(2)).backward()
        optimizer.step()
        if sys.argv[1] == "saves again" and step == 2:
            raise ValueError(f"at {time.time()}")
        if sys.argv[1] == "crashes" and step == 2:
            ctypes.string_at(0)
        if step % 3 == 2:
            torch.save((model.state_dict(), step + 1), path)
            raise ValueError("always the same")

train()
"""


@pytest.mark.parametrize(
    ("way", "ending"),
    [
        ("resumes", r"succeeded: .* 10 restarts in process"),
        ("begins again", r"5 failures without progress.*ValueError: always the same"),
        pytest.param("saves again", r"4 failures without progress.*ValueError: at ", marks=pytest.mark.long),
        pytest.param(
            "crashes",
            r"failures without progress.*killed by SIGSEGV, at \S*script.py:24 in train",
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_script_without_ping_ends_unless_it_resumes_from_new_saves(way: str, ending: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(OWN_CHECKPOINTS)
    with standalone(tmp_path, *TORCH, script=script, arguments=(way,)) as run:
        assert run.finish() == (0 if way == "resumes" else 1), run.text() + run.logs()
        assert re.search(ending, run.text()), run.text()
