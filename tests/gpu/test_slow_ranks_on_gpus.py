"""CUDA events tell the rank that computes from those whose GPUs wait for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import wait_for
from support.suite import suite
from support.uneven_jobs import uneven_job


@pytest.mark.slow
@pytest.mark.gpus(2)
@pytest.mark.proof
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", size(["fsdp"], ["fsdp", "wrapped", "tracked"]))
def test_the_slow_rank_is_named(home: Path, kind: str) -> None:
    # Both nodes are on this host, so the script chooses its GPU by its rank.
    options = ("--nnodes", "2", "--env", "ON_GPUS=1", "--env", "CUDA_VISIBLE_DEVICES=0,1")
    with suite(home / "s") as made, uneven_job(made, home / "j", kind, *options) as job:
        job.wait_steps(1)
        job.slow_down(1, 4.0)
        found = wait_for("the rank", lambda: (found := job.slowness()).get("rank") == 1 and found)
        print(found)
