"""``gpu_speeds.py`` prints, as JSON, what this host's GPUs have and how fast they copy; nothing if torch finds none."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence

import torch

REPEATS = 10


def gigabytes_per_second(sources: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]) -> float:
    """Of one GPU, while all of them copy: they share the host's memory and its buses."""
    seconds = []
    for _ in range(REPEATS):
        began = time.perf_counter()
        for source, target in zip(sources, targets, strict=True):
            target.copy_(source, non_blocking=True)
        for source in sources:
            torch.cuda.synchronize(source.device)
        seconds.append(time.perf_counter() - began)
    return sources[0].nbytes / 1e9 / min(seconds)


if torch.cuda.is_available():
    gpus = range(torch.cuda.device_count())
    free = min(torch.cuda.mem_get_info(gpu)[0] for gpu in gpus)
    on_gpus = [torch.zeros(min(2**30, free // 32), dtype=torch.uint8, device=gpu) for gpu in gpus]
    on_host = [torch.empty(len(tensor), dtype=torch.uint8, pin_memory=True) for tensor in on_gpus]
    found = {
        "count": len(gpus),
        "name": torch.cuda.get_device_name(),
        "free": free,
        "has_bfloat16": all(torch.cuda.get_device_capability(gpu) >= (8, 0) for gpu in gpus),
        # A copy reads each byte and writes it.
        "gpu_memory": 2 * gigabytes_per_second(on_gpus, [torch.empty_like(tensor) for tensor in on_gpus]),
        "to_host": gigabytes_per_second(on_gpus, on_host),
    }
    print(json.dumps(found))
