"""The helper process of torch's ``async_save`` does not outlive an iteration."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from seamark._torch import async_saves
from support.standalone import wait_for

by_process = pytest.importorskip("torch.distributed.checkpoint._async_process_executor")
saver = pytest.importorskip("torch.distributed.checkpoint.state_dict_saver")


@pytest.fixture(autouse=True)
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def save(directory: Path) -> Any:
    by_helper = saver.AsyncCheckpointerType.PROCESS
    return saver.async_save({"weights": torch.ones(3)}, checkpoint_id=directory, async_checkpointer_type=by_helper)


def test_a_helper_is_ended_while_it_starts_and_after_it_has_saved(tmp_path: Path) -> None:
    others = set(multiprocessing.active_children())
    interrupted = save(tmp_path / "interrupted")
    wait_for("the helper", lambda: set(multiprocessing.active_children()) - others)
    async_saves.end()
    assert interrupted.exception(timeout=0) is not None

    save(tmp_path / "whole")
    async_saves.wait()
    assert (tmp_path / "whole" / ".metadata").exists()
    async_saves.end()
    assert by_process._CHECKPOINT_PROCESS is None
    assert set(multiprocessing.active_children()) <= others
