"""Bad steps on GPUs: the check makes the host wait for nothing, and a repeat has the right bits."""

from __future__ import annotations

import ctypes
import math
from pathlib import Path

import pytest
import torch

from seamark._state.finite import Scan
from support.bad_step_jobs import BAD_DATA, train, train_plainly
from support.proofs import size


@pytest.mark.release
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_a_scan_begins_while_the_gpu_is_busy(dtype: torch.dtype) -> None:
    values = {"nan": math.nan, "large": torch.finfo(dtype).max, "inf": math.inf, "-inf": -math.inf}
    tensors = {name: torch.ones(70_000, dtype=dtype) for name in values}
    for name, value in values.items():
        tensors[name][54_321:54_323] = value
    tensors = {name: tensor.cuda() for name, tensor in tensors.items()}
    # CUDA loads a kernel at its first use, and may wait for all streams then.
    Scan(tensors).result()
    native, semaphore = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    native.sem_init(semaphore, 0, 0)
    stream = torch.cuda.current_stream()
    assert native.cudaLaunchHostFunc(ctypes.c_void_p(stream.cuda_stream), native.sem_wait, semaphore) == 0
    try:
        scan = Scan(tensors)
        assert not stream.query()
    finally:
        native.sem_post(semaphore)
    assert scan.result() == ["nan", "inf", "-inf"]


@pytest.mark.proof
@pytest.mark.gpus(3)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("api", size([], ["track", "live"]))
def test_bad_steps_end_with_the_right_bits(api: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"BAD_STEPS_ON_GPU": "1", "NCCL_ALGO": "Ring", "SEAMARK_BAD_STEPS": "skip"}.items():
        monkeypatch.setenv(name, value)
    plain = train_plainly(home / "plain", "skipped")
    run = train(home, api, "skipped", f"nan:1:0,{BAD_DATA},flip:10:2")
    assert run.digests("skipped")[0] == plain.digests("skipped")[0]
    assert "on all ranks, beginning on rank 0, but not when it was computed again" in run.text
    assert "beginning on rank 1, also when it was computed again: its update is skipped" in run.text
    assert "step 10 has made model.layers.0.bias on rank 2 differ from its 2 replicas, but not" in run.text
