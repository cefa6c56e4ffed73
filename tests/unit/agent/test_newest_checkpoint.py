"""What counts as a new checkpoint, whatever wrote it; and what does not."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp

import seamark
from seamarkd.agent.actions.checkpoints import newest_checkpoint

STATE = {"w": torch.ones(1000), "step": 3}
SAFETENSORS = b'{"w":{"dtype":"F32","shape":[4],"data_offsets":[0,16]}}'


def safetensors(path: Path, data: int = 16) -> None:
    path.write_bytes(len(SAFETENSORS).to_bytes(8, "little") + SAFETENSORS + bytes(data))


def transformers(home: Path, *, last: bool = True) -> None:
    checkpoint = home / "checkpoint-500"
    checkpoint.mkdir()
    safetensors(checkpoint / "model.safetensors")
    torch.save(STATE, checkpoint / "optimizer.pt")
    if last:
        (checkpoint / "trainer_state.json").write_text("{}")


def accelerate(home: Path, *, last: bool = True) -> None:
    checkpoint = home / "checkpoints" / "checkpoint_3"
    checkpoint.mkdir(parents=True)
    safetensors(checkpoint / "model.safetensors")
    if last:
        torch.save(STATE, checkpoint / "random_states_0.pkl")


def distributed(home: Path, *, last: bool = True) -> None:
    dcp.save({"w": torch.ones(10)}, checkpoint_id=home / "step_500")
    if not last:
        (home / "step_500" / ".metadata").unlink()


def half(home: Path) -> None:
    torch.save(STATE, home / "half.pt")
    os.truncate(home / "half.pt", 2000)


def cache(home: Path) -> None:
    (home / "cache").mkdir()
    torch.save(STATE, home / "cache" / "tokens.pt")
    torch.save(STATE, home / "train_cached.pt")


WHOLE: dict[str, Callable[[Path], object]] = {
    "torch.save": lambda home: torch.save(STATE, home / "model_500"),
    "Lightning": lambda home: torch.save(STATE, home / "epoch=3-step=500.ckpt"),
    "seamark.checkpoints": lambda home: seamark.checkpoints.save(home, 500, STATE),
    "safetensors": lambda home: safetensors(home / "model.safetensors"),
    "transformers": transformers,
    "Accelerate": accelerate,
    "torch.distributed.checkpoint": distributed,
}
NOT_WHOLE: dict[str, Callable[[Path], object]] = {
    "nothing": lambda home: None,
    "half an archive": half,
    "half of safetensors": lambda home: safetensors(home / "model.safetensors", 15),
    "transformers, killed in between": lambda home: transformers(home, last=False),
    "Accelerate, killed in between": lambda home: accelerate(home, last=False),
    "torch.distributed.checkpoint, killed in between": lambda home: distributed(home, last=False),
    "a log": lambda home: (home / "train.log").write_text("step 500\n"),
    "a longer log": lambda home: (home / "train.log").write_text("step 500\n" * 100),
    "a data set": lambda home: np.savez(home / "data.npz", tokens=np.ones(3)),
    "a cache": cache,
    "a link": lambda home: (home / "last.ckpt").symlink_to("/etc/passwd"),
}


@pytest.mark.parametrize("write", WHOLE.values(), ids=WHOLE)
def test_a_complete_checkpoint_is_dated_by_its_last_write(write: Callable[[Path], object], tmp_path: Path) -> None:
    write(tmp_path)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    for path in files:
        os.utime(path, (0, 1_000.0))
    before = [(path, path.stat().st_mtime_ns, path.stat().st_ctime_ns) for path in files]
    assert newest_checkpoint(tmp_path) == 1_000.0
    assert [(path, path.stat().st_mtime_ns, path.stat().st_ctime_ns) for path in files] == before


@pytest.mark.parametrize("write", NOT_WHOLE.values(), ids=NOT_WHOLE)
def test_partial_checkpoints_and_other_files_are_ignored(write: Callable[[Path], object], tmp_path: Path) -> None:
    torch.save(STATE, tmp_path / "older.pt")
    os.utime(tmp_path / "older.pt", (0, 500.0))
    write(tmp_path)
    assert newest_checkpoint(tmp_path) == 500.0


def test_a_missing_directory_has_no_checkpoint(tmp_path: Path) -> None:
    assert newest_checkpoint(tmp_path / "missing") is None
