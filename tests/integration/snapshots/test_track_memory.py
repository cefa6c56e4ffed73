"""The snapshots of seamark.track need no room in /dev/shm, and their memory is freed however the job ends.

A restore needs no second state in memory.
"""

from __future__ import annotations

import math
import os
import re
import signal
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from support.host_memories import holders, kill_at_once, memory_file
from support.proofs import size
from support.standalone import Standalone, descendants_of, standalone, wait_for
from support.suite import small_disk
from support.unreplicated_jobs import PRELOAD, SCRIPT, next_start

pytestmark = [pytest.mark.integration, pytest.mark.proof, pytest.mark.timeout(600)]

STATE = size(100, 500) * 10**6
"""Bytes of the weights and the optimizer's state."""


def shared_megabytes() -> int:
    """Shmem of /proc/meminfo. Other programs change it too, so it is only printed."""
    return psutil.virtual_memory().shared // 10**6


def test_a_state_larger_than_dev_shm_survives_a_kill_and_is_freed_with_the_job(tmp_path: Path) -> None:
    options = (*PRELOAD, "--nproc-per-node", "2")
    # Without a directory, the state can only come from memory.
    arguments = (str(tmp_path / "out"), "--width", str(math.isqrt(STATE // 48) + 1))
    before = shared_megabytes()
    with small_disk(Path("/dev/shm"), "64m") as (holder, enter):
        shm = Path(f"/proc/{holder}/root/dev/shm")
        run = Standalone(tmp_path, *options, script=SCRIPT, arguments=arguments, prefix=enter)
        with run.temporary, closing(run):
            first = next_start(run)
            first.wait_steps(3)
            os.kill(first.pids[1], signal.SIGKILL)
            second = next_start(run, first)
            repeated = first.finished() - second.first_step
            assert repeated <= 1
            assert second.has_state_of(run)
            second.wait_steps(1)

            file = memory_file(second.pids[0])
            name, used, during = os.readlink(file), file.stat().st_blocks * 512, shared_megabytes()
            assert psutil.disk_usage(f"/proc/{second.pids[0]}/root/dev/shm").total == 64 << 20
            assert used >= STATE
            assert holders(name) >= {*second.pids}
            kill_at_once([run.process.pid])
            wait_for("the end of all processes", lambda: not descendants_of(str(tmp_path)))
            wait_for("the end of the memory", lambda: not holders(name))
        assert list(shm.iterdir()) == []
        assert psutil.disk_usage(str(shm)).used == 0
    print(f"state of {STATE // 10**6} MB, snapshots of {used // 10**6} MB, steps repeated after the kill: {repeated}")
    print(f"Shmem: {before} MB before, {during} MB with the job, {shared_megabytes()} MB after kill -9")


UNDER_A_LIMIT = """
import os, signal, sys, torch, torch.distributed as dist, seamark
from pathlib import Path

cgroup, size, marker = Path(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])
dist.init_process_group("gloo")
torch.manual_seed(0)
width = int((size / 12 / 20) ** 0.5)
model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(20)))
model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)

def update():
    model(torch.randn(1, width)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()

# So the optimizer has its tensors before the restore, which is the harder case.
update(), update()
state = seamark.track(None, max_overhead=None, model=model, optimizer=optimizer)
for step in state.steps(4):
    dist.barrier()
    if dist.get_rank() == 0 and marker.exists() and step == 3:
        peak = int((cgroup / "memory.max_usage_in_bytes").read_text())
        print("BEYOND", (peak - int(marker.read_text())) / size, flush=True)
        # The end of a forked Python copies most of its pages.
        (cgroup / "memory.limit_in_bytes").write_text("-1")
    update()
    if dist.get_rank() == 0 and not marker.exists() and step == 3:
        marker.write_text(before := (cgroup / "memory.max_usage_in_bytes").read_text())
        (cgroup / "memory.limit_in_bytes").write_text(str(int(before) + int(1.2 * size)))
        (cgroup / "memory.max_usage_in_bytes").write_text("0")
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def cgroup():
    """A new one for memory, inside of that of the test."""
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
    if not own or not os.access(parent := Path("/sys/fs/cgroup/memory", own[1]), os.W_OK):
        pytest.skip("needs the right to make a cgroup of version 1")
    (made := parent / f"seamark-test-{os.getpid()}").mkdir()
    yield made
    wait_for("the end of its processes", lambda: not (made / "tasks").read_text())
    made.rmdir()


def test_four_ranks_of_ddp_are_restored_with_little_more_memory_than_they_train_with(cgroup, tmp_path):
    (script := tmp_path / "script.py").write_text(UNDER_A_LIMIT)
    enter = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs"))
    arguments = (str(cgroup), str(2 * STATE), str(tmp_path / "before"))
    with standalone(
        tmp_path,
        *PRELOAD,
        "--nproc-per-node",
        "4",
        "--max-restarts",
        "1",
        script=script,
        arguments=arguments,
        prefix=enter,
    ) as run:
        assert run.finish(300) == 0, run.text() + run.logs()
        assert "restored from the snapshot in host memory" in run.logs()
        beyond = float(re.search(r"BEYOND (\S+)", run.logs())[1])
    assert "oom_kill 0" in (cgroup / "memory.oom_control").read_text()
    print(f"the restore of {2 * STATE // 10**6} MB took {beyond:.2f} states more than the training")
    assert beyond < 1.2
