"""The directory of checkpoints before each start of a rank: in order, without a retry, and never a living writer's."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest
import torch

from seamark import checkpoints
from support.proofs import size
from support.standalone import TORCH, Standalone, standalone, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SCRIPT = """
import json, os, pathlib, time
import torch, torch.distributed as dist
import seamark
from seamark import checkpoints
from seamark.checkpointing import saving

HERE = pathlib.Path(__file__).parent
DIRECTORY = os.environ["SEAMARK_CHECKPOINT_DIR"]
RANK = int(os.environ["RANK"])

def say(what, **more):
    with open(HERE / f"said-{RANK}", "a") as file:
        file.write(json.dumps({"what": what, "pid": os.getpid(), **more}) + "\\n")

write = saving.HashedFile.write
def slow(content, data):
    while (HERE / "slow").exists():
        time.sleep(0.01)
    return write(content, data)
saving.HashedFile.write = slow

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    newest = sorted(pathlib.Path(DIRECTORY).glob("*.done"))[-1:]
    found = checkpoints.latest(DIRECTORY)
    start = found.step if found else 0
    say("enters", iteration=call.iteration, start=start, newest=[path.name for path in newest])
    while True:
        if RANK == 0 and (HERE / "save").exists():
            (HERE / "save").unlink()
            start += 1
            with call.atomic():
                checkpoints.save(DIRECTORY, start, {"step": start})
        finish = torch.tensor([float((HERE / "finish").exists())])
        dist.all_reduce(finish, dist.ReduceOp.MIN)
        if finish:
            break
        time.sleep(0.05)

train()
"""
UNFINISHED = ".seamark-unfinished"


def said(run: Standalone, rank: int, what: str) -> list[dict[str, object]]:
    path = run.home / f"said-{rank}"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [line for line in map(json.loads, filter(lambda text: text.endswith("\n"), lines)) if line["what"] == what]


def log(run: Standalone, rank: int) -> str:
    return (run.home / "logs" / f"rank_{rank}.log").read_text()


def options(home: Path, *more: str) -> tuple[str, ...]:
    return (*TORCH, "--checkpoint-dir", str(home / "ckpt"), "--log-dir", str(home / "logs"), *more)


def prepared(home: Path, *steps: int) -> Path:
    home.mkdir(parents=True, exist_ok=True)
    (home / "script.py").write_text(SCRIPT)
    for step in steps:
        checkpoints.save(home / "ckpt", step, {"step": step}, keep=10)
    return home / "ckpt"


@pytest.mark.proof
@pytest.mark.parametrize("how", size(["forked"], ["forked", "exec'ed"]))
def test_disorder_is_named_in_the_log_and_costs_no_retry(tmp_path: Path, how: str) -> None:
    home = tmp_path / "home"
    directory = prepared(home, 10, 20, 30)
    damaged = directory / "step_00000030.pt"
    status = damaged.stat()
    content = bytearray(damaged.read_bytes())
    content[-1] ^= 1
    damaged.write_bytes(content)
    os.utime(damaged, ns=(status.st_atime_ns, status.st_mtime_ns))  # a disk damages it without a write
    (directory / "step_00000020.pt").unlink()
    (directory / UNFINISHED / "step_00000050.pt.tmp").write_text("its save was killed")
    for name in ("step_00000040.pt", "step_00000060.pt.tmp"):
        (directory / name).write_text("of another program, or of the first release")
    (home / "finish").touch()
    # Read when a program starts: a worker that asks for another value than its keeper has is exec'ed.
    ways = ("--env", "PYTHONNOUSERSITE=1", "--preload", "no_such_module") if how == "exec'ed" else ()
    with standalone(
        home, *options(home, "--nproc-per-node", "2", "--max-restarts", "0", *ways), script=home / "script.py"
    ) as run:
        assert run.finish() == 0, run.text() + run.logs()
        logs = log(run, 0) + log(run, 1)
    for sentence in (
        "Removed step_00000050.pt.tmp: the save that wrote it did not finish.",
        "Removed step_00000020.done: the checkpoint that it belongs to is missing.",
        "Left step_00000040.pt and 1 more without Seamark's marker:",
        "Renamed step_00000030.pt to step_00000030.pt.quarantined:",
        "The newest valid checkpoint is step_00000010.pt.",
    ):
        assert logs.count(f"seamark: {sentence}") == 1, f"{sentence}\n{logs}"
    assert {(one["start"], str(one["newest"])) for rank in (0, 1) for one in said(run, rank, "enters")} == {
        (10, "['step_00000010.done']")
    }
    assert (directory / "step_00000040.pt").exists()
    assert (directory / "step_00000060.pt.tmp").exists()


PLAIN_SCRIPT = """
import os, pathlib, signal, sys
import torch

folder, killed = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2])
rank = int(os.environ["RANK"])
found = sorted(folder.glob(f"step_*{rank}.pt"))
start = torch.load(found[-1])["epoch"] if found else 0
print("resumes from epoch", start, flush=True)
for epoch in range(start + 1, 7):
    path = folder / f"step_{epoch * 10 + rank:08d}.pt"
    torch.save({"epoch": epoch, "w": torch.ones(8) * epoch}, path.with_suffix(".pt.tmp"))
    path.with_suffix(".pt.tmp").rename(path)
    if rank == 1:
        path.with_suffix(".done").write_text("done")
    if epoch == 4 and rank == 1 and not killed.exists():
        path.with_suffix(".pt.tmp").write_text("half")
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_script_s_own_files_survive_a_restart_whatever_their_names(tmp_path: Path) -> None:
    """It saves by `torch.save`, and its files are named as Seamark's are."""
    home = tmp_path / "home"
    directory = home / "ckpt"
    directory.mkdir(parents=True)
    (home / "script.py").write_text(PLAIN_SCRIPT)
    with standalone(
        home,
        *options(home, "--nproc-per-node", "2", "--restart-policy", "any-failed"),
        script=home / "script.py",
        arguments=(str(directory), str(home / "killed")),
    ) as run:
        assert run.finish() == 0, run.text() + run.logs()
    logs = "".join(path.read_text() for path in (home / "logs").glob("rank_1*.log"))
    assert "resumes from epoch 0" in logs
    assert "resumes from epoch 4" in logs
    files = [directory / f"step_{epoch * 10 + rank:08d}.pt" for epoch in range(1, 7) for rank in (0, 1)]
    flags = [path.with_suffix(".done") for path in files[1::2]]
    left = directory / "step_00000041.pt.tmp"
    assert sorted(directory.iterdir()) == sorted([*files, *flags, left])
    assert [torch.load(path)["epoch"] for path in files[::2]] == [1, 2, 3, 4, 5, 6]
    assert left.read_text() == "half"


def test_a_replacement_leaves_the_save_of_a_living_rank_alone_and_clears_up_after_a_dead_one(tmp_path: Path) -> None:
    home = tmp_path / "home"
    directory = prepared(home, 10)
    place = directory / UNFINISHED
    first, second = place / "step_00000011.pt.tmp", place / "step_00000012.pt.tmp"

    def entered(rank: int, times: int) -> dict[str, object]:
        return wait_for(f"rank {rank} to enter", lambda: said(run, rank, "enters")[times - 1 :])[0]

    with standalone(home, *options(home, "--nproc-per-node", "2"), script=home / "script.py") as run:
        entered(0, 1)
        (home / "slow").touch()
        (home / "save").touch()
        wait_for("rank 0 to save", first.exists)
        (place / "step_00000009.pt.tmp").write_text("orphaned")
        os.kill(int(str(entered(1, 1)["pid"])), signal.SIGKILL)
        wait_for("the replacement's look", lambda: "Removed step_00000009.pt.tmp" in log(run, 1))
        assert first.exists()
        (home / "slow").unlink()
        assert entered(1, 2)["start"] == entered(0, 2)["start"] == 11
        (home / "slow").touch()
        (home / "save").touch()
        wait_for("rank 0 to save again", second.exists)
        os.kill(int(str(entered(0, 1)["pid"])), signal.SIGKILL)
        assert entered(0, 3)["start"] == 11
        assert f"seamark: Removed {second.name}: the save that wrote it did not finish." in log(run, 0)
        (home / "finish").touch()
        assert run.finish() == 0, run.text() + run.logs()
