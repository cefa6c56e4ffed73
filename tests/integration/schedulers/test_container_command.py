"""`seamark run --standalone` as the command of a container: process 1, without a user name and HOME."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.containers import USER, Container, children
from support.standalone import TORCH, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to make containers")]

SCRIPT = """
import os, pathlib, time
import torch, torch.distributed as dist
import seamark

DATA, RANK = pathlib.Path("/data"), os.environ["RANK"]

@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    seamark.on_preemption((DATA / f"saved-{RANK}").touch)
    dist.init_process_group("gloo")
    dist.barrier()
    # Not in the loop: a rank that waits for one that has saved and ended can't save.
    while True:
        (DATA / f"step-{RANK}-{os.getpid()}").touch()
        call.ping()
        time.sleep(0.01)

if __name__ == "__main__":
    train()
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The only directory besides /tmp that the container can write to."""
    for name in ("data", "tmp"):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, USER, USER)
    (tmp_path / "data/train.py").write_text(SCRIPT)
    return tmp_path / "data"


@pytest.fixture
def container(data: Path) -> Iterator[Container]:
    command = ["seamark", "run", "--standalone", "--nproc-per-node", "2", *TORCH, "/data/train.py"]
    made = Container(data.parent, "trainer", command, volumes={"/data": data, "/tmp": data.parent / "tmp"})
    yield made
    made.close()


def test_a_job_is_the_command_of_a_container(container: Container, data: Path) -> None:
    def steps() -> int:
        return len(list(data.glob("step-*")))

    wait_for("both ranks to train", lambda: steps() == 2 or container.process.poll() is not None)
    assert steps() == 2, container.said()
    (command,) = children(container.first)
    (keeper,) = children(command)
    ranks = children(keeper)
    os.kill(keeper, signal.SIGKILL)
    for rank in ranks:
        os.kill(rank, signal.SIGKILL)
    wait_for("both ranks to be replaced", lambda: steps() == 4)
    wait_for("all orphans to be reaped", lambda: not container.zombies())
    container.terminate()
    assert container.wait() == 143, container.said()
    assert {path.name for path in data.glob("saved-*")} == {"saved-0", "saved-1"}


def test_commands_name_the_directory_that_they_need(tmp_path: Path) -> None:
    own = {"XDG_RUNTIME_DIR": "/data/run", "XDG_STATE_HOME": "/data/state"}
    (tmp_path / "data").mkdir()
    os.chown(tmp_path / "data", USER, USER)
    container = Container(tmp_path, "c", ["sleep", "infinity"], volumes={"/data": tmp_path / "data"})
    try:
        for command in ("seamark status", "seamark run --standalone -m this", "seamark up", "seamark-agent"):
            done = container.run(*command.split())
            assert done.returncode == 78, done
            assert f"/tmp/seamark-{USER}, for sockets, can't be created (Read-only file system): set" in done.stderr
        for command in ("up", "status", "down"):
            done = container.run("env", *(f"{name}={value}" for name, value in own.items()), "seamark", command)
            assert done.returncode == 0, done
    finally:
        container.close()
