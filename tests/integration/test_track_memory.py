"""The snapshots of seamark.track need no room in /dev/shm, and their memory is freed however the job ends."""

from __future__ import annotations

import math
import os
import signal
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from support.host_memories import holders, kill_at_once, memory_file
from support.proofs import size
from support.standalone import Standalone, descendants_of, wait_for
from support.suite import small_disk
from support.unreplicated_jobs import PRELOAD, SCRIPT, next_start

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.proof, pytest.mark.timeout(600)]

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
