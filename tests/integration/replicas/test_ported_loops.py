"""Loops written for other systems survive a kill after only their imports have changed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

import seamarkd.lighthouse
from support.checkout import PROGRAMS
from support.standalone import TORCH, standalone, wait_for
from support.torch_versions import needs_init_sync

pytestmark = pytest.mark.replicas


STORE_FIRST = """
import os, signal, torch
import seamark.inprocess as inprocess

rank, world_size, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))

# From Python 3.14 on, no annotation is evaluated here. The quotes do the same in older ones.
def train(base_store, call_wrapper: "inprocess.CallWrapper"):
    store = torch.distributed.PrefixStore(str(call_wrapper.iteration), base_store)
    torch.distributed.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
    if rank == call_wrapper.iteration == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    torch.distributed.barrier()
    print("ended in iteration", call_wrapper.iteration, flush=True)

store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], port + 2, world_size, rank == 0, multi_tenant=True)
inprocess.Wrapper(store_kwargs={"port": port + 1})(train)(store)
"""
"""The order of NVRx's advanced example: the wrapper is made after the store."""

STORE_INSIDE = """
import os, time, torch.distributed as dist
import seamark.inprocess as inprocess

rank, world_size, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))

@inprocess.Wrapper(store_kwargs={"port": port + 2})
def train(call: inprocess.CallWrapper):
    store = dist.TCPStore(os.environ["MASTER_ADDR"], port + 1, world_size, rank == 0, multi_tenant=True)
    if rank == call.iteration - 1:
        time.sleep(0.3)  # The other rank asks for this one's address before it is written.
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size)
    dist.barrier(dist.new_group())
    if rank == 0 and call.iteration < 2:
        raise ValueError(f"fault number {call.iteration}")
    dist.barrier()
    print("ended in iteration", call.iteration, flush=True)

train()
"""
"""The order of NVRx's basic example: each iteration makes the store, and uses it without a prefix."""


class Forks:
    """A process that forks scripts."""

    def __init__(self) -> None:
        command = [sys.executable, str(PROGRAMS / "forked_scripts.py")]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._forks: list[psutil.Process] = []

    def start(self, script: Path, environment: dict[str, str], output: Path) -> psutil.Process:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        order = {"script": str(script), "environment": environment, "output": str(output)}
        self._process.stdin.write(json.dumps(order) + "\n")
        self._process.stdin.flush()
        self._forks.append(psutil.Process(int(self._process.stdout.readline())))
        return self._forks[-1]

    def close(self) -> None:
        for fork in self._forks:
            if fork.is_running():
                fork.kill()
        self._process.communicate()


@pytest.fixture(scope="module")
def forks() -> Iterator[Forks]:
    made = Forks()
    try:
        yield made
    finally:
        made.close()


def committed(output: Path) -> dict[int, tuple[int, str]]:
    """By step: how many replica groups took part, and the parameters after it."""
    lines = [line.split() for line in output.read_text().splitlines()] if output.exists() else []
    return {int(line[0]): (int(line[1]), line[2]) for line in lines if len(line) == 3 and line[0].isdecimal()}


@pytest.mark.parametrize("name", [pytest.param("ported_ddp", marks=needs_init_sync), "ported_diloco"])
def test_a_loop_for_torchft_outlives_a_kill(name: str, forks: Forks, tmp_path: Path) -> None:
    script, last = tmp_path / f"{name}.py", tmp_path / "last"
    script.write_text((PROGRAMS / script.name).read_text().replace("from torchft", "from seamark.torchft"))

    with seamarkd.lighthouse.serve() as lighthouse:

        def start(group: int, output: str) -> psutil.Process:
            environment = {one: value for one, value in os.environ.items() if not one.startswith(("SEAMARK", "MASTER"))}
            environment |= {"RANK": "0", "WORLD_SIZE": "1", "REPLICA_GROUP_ID": str(group), "LAST": str(last)}
            environment["TORCHFT_LIGHTHOUSE"] = lighthouse.address.replace("tcp", "http")
            return forks.start(script, environment, tmp_path / output)

        def together(output: str) -> list[int]:
            """The steps that this process has committed with the living group. Both have the same parameters then."""
            first, second = committed(tmp_path / "living"), committed(tmp_path / output)
            assert "Traceback" not in (text := (tmp_path / "living").read_text()), text
            steps = [step for step in first.keys() & second.keys() if first[step][0] == second[step][0] == 2]
            assert [step for step in steps if first[step] != second[step]] == []
            return steps

        living, victim = start(0, "living"), start(1, "killed")
        wait_for("both to train", lambda: len(together("killed")) >= 5)
        victim.kill()
        alone = max(committed(tmp_path / "killed")) + 3
        wait_for("the other one to go on", lambda: max(committed(tmp_path / "living")) >= alone)
        returned = start(1, "returned")
        wait_for("both to train again", lambda: len(together("returned")) >= 5)
        last.touch()
        wait_for("the end", lambda: not (living.is_running() or returned.is_running()))
        assert together("returned")
        for output in ("living", "returned"):
            assert (tmp_path / output).read_text().splitlines()[-1] == "done"


@pytest.mark.long
@needs_init_sync
def test_groups_that_seamark_run_starts_meet_at_the_lighthouse_of_torchft(tmp_path: Path) -> None:
    script, last = tmp_path / "ported_ddp.py", tmp_path / "last"
    script.write_text((PROGRAMS / script.name).read_text().replace("from torchft", "from seamark.torchft"))
    with seamarkd.lighthouse.serve() as lighthouse, ExitStack() as runs:
        torchft = f"TORCHFT_LIGHTHOUSE={lighthouse.address.replace('tcp', 'http')}"
        groups = [
            runs.enter_context(
                standalone(
                    *(tmp_path / str(group), "--env", torchft, "--env", f"LAST={last}"),
                    *("--env", f"REPLICA_GROUP_ID={group}"),
                    script=script,
                )
            )
            for group in range(2)
        ]

        def together() -> bool:
            for run in groups:
                run.check_alive()
            return all(re.search(r"^\d+ 2 \w+$", run.logs(), re.MULTILINE) for run in groups)

        wait_for("both to train together", together)
        last.touch()
        assert [run.finish() for run in groups] == [0, 0]


def test_a_script_for_the_wrapper_of_nvrx_outlives_a_kill(tmp_path: Path) -> None:
    script = tmp_path / "ported_nvrx.py"
    imports = ("import nvidia_resiliency_ext.inprocess as", "import seamark.inprocess as")
    script.write_text((PROGRAMS / script.name).read_text().replace(*imports))
    begins = re.compile(r"rank (\d) begins at step (\d+), pid (\d+)")
    with standalone(
        tmp_path / "home", "--nproc-per-node", "2", *TORCH, script=script, arguments=(str(tmp_path),)
    ) as run:

        def begun(count: int) -> list[tuple[int, ...]]:
            run.check_alive()
            found = [tuple(map(int, one)) for one in begins.findall(run.logs())]
            return found if len(found) >= count else []

        first = wait_for("both ranks to begin", lambda: begun(2))
        wait_for("a checkpoint", (tmp_path / "checkpoint.pt").exists)
        os.kill(next(pid for rank, _, pid in first if rank == 0), signal.SIGKILL)  # it has made the script's store
        later = set(wait_for("both ranks to begin again", lambda: begun(4))) - set(first)
        assert all(step > 0 for _, step, _ in later)
        assert len({pid for _, _, pid in later} & {pid for _, _, pid in first}) == 1, "the other process has lived on"
        (tmp_path / "last").touch()
        assert run.finish() == 0, run.logs()
        assert run.logs().count("ended at step") == 2
    assert len((tmp_path / "finalized-1").read_text().splitlines()) == 1


@pytest.mark.long
def test_a_store_made_before_the_wrapper_of_nvrx_outlives_rank_0(tmp_path: Path) -> None:
    script = tmp_path / "store_first.py"
    script.write_text(STORE_FIRST)
    with standalone(tmp_path / "home", "--nproc-per-node", "2", *TORCH, script=script) as run:
        assert run.finish() == 0, run.logs()
        assert run.logs().count("ended in iteration 1") == 2


@pytest.mark.long
def test_a_store_made_in_each_iteration_has_no_addresses_of_the_last_one(tmp_path: Path) -> None:
    script = tmp_path / "store_inside.py"
    script.write_text(STORE_INSIDE)
    with standalone(tmp_path / "home", "--nproc-per-node", "2", *TORCH, script=script) as run:
        assert run.finish() == 0, run.logs()
        assert run.logs().count("ended in iteration 2") == 2
