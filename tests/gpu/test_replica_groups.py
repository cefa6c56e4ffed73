"""Replica groups over NCCL."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from seamark._replicas.gpu import finish_kernels
from seamark.torchft import ProcessGroupNCCL
from support.proofs import size
from support.replica_training import train_through_kills
from support.standalone import wait_for

KILLS = size(1, 50)


@pytest.mark.proof
@pytest.mark.gpus(3)
@pytest.mark.timeout(180 + 60 * KILLS)
def test_replica_groups_outlive_kills_with_equal_parameters(home: Path) -> None:
    train_through_kills(home, KILLS, on_gpus=True)


@pytest.fixture
def store() -> dist.TCPStore:
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


@pytest.mark.release
@pytest.mark.parametrize("end", ["cut", "timeout"])
def test_the_first_allreduce_does_not_wait_for_a_lost_rank(end: str, store: dist.TCPStore) -> None:
    group = ProcessGroupNCCL(1.0 if end == "timeout" else 600.0)
    group.configure(f"127.0.0.1:{store.port}", "lost", 0, 2, 10.0)
    keys = store.num_keys()
    threads = ThreadPoolExecutor(1)
    first = threads.submit(group.allreduce, torch.ones(1, device="cuda"))
    threads.shutdown(wait=False)
    if end == "cut":
        wait_for("the id of the communicator", lambda: store.num_keys() > keys)
        group.cut()
    with pytest.raises(RuntimeError, match="aborted while it was being created"):
        first.result(60.0)
    # The next group works, although a thread still waits for the lost rank.
    group.configure(f"127.0.0.1:{store.port}", "alone", 0, 1, 10.0)
    ones = torch.ones(1, device="cuda")
    group.allreduce(ones).wait()
    finish_kernels(group, 10.0)
    assert ones.item() == 1.0
    group.cut()
    with pytest.raises(RuntimeError, match="aborted before the GPU had finished"):
        finish_kernels(group, 10.0)
    group.close()
