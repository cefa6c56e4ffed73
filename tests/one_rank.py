"""A process group of one rank in the process of the test."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest


@pytest.fixture
def mesh() -> Iterator[Any]:
    """A device mesh, and the default process group that it needs. Each shard is the whole tensor."""
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    before = dict(os.environ)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield init_device_mesh("cpu", (1,), mesh_dim_names=("shard",))
    finally:
        dist.destroy_process_group()
        os.environ.clear()
        os.environ.update(before)


@pytest.fixture
def call(tmp_path: Path) -> Iterator[Any]:
    """A process group of one rank, and the call of a wrapped function."""
    import torch.distributed as dist

    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/group", rank=0, world_size=1)
    yield SimpleNamespace(
        iteration=0,
        kept_live=None,
        stamp=lambda name: None,
        atomic=nullcontext,
        saving=nullcontext,
        committed=lambda step: None,
    )
    dist.destroy_process_group()
