"""Waits for the GPU to finish a step before the ranks vote on it.

Waiting for an NCCL collective only orders it before the next work on the GPU. If a peer dies meanwhile, the tensors
have partial sums, which the optimizer would apply.
"""

from __future__ import annotations

import time

import torch

from seamark._replicas.process_group import ReconfigurableGroup
from seamark._torch import gpu

POLL_INTERVAL = 0.0002


def finish_kernels(group: ReconfigurableGroup, timeout: float) -> None:
    """Wait until the GPU has finished all work in its current stream; returns at once if no GPU is in use.

    After ``timeout`` seconds the group's collectives are aborted, so that their kernels end. Raises a RuntimeError if a
    kernel failed or did not end, or the group was aborted, because NCCL's sums may then be partial.
    """
    if not gpu.is_used():
        return
    events = [torch.cuda.current_stream(device).record_event() for device in gpu.devices()]
    began = time.monotonic()
    while not all(event.query() for event in events):
        waited = time.monotonic() - began
        if waited > timeout:
            group.cut()
        if waited > 2 * timeout:
            raise RuntimeError(f"the GPU did not finish the step within {waited:.0f} s, although its group was aborted")
        time.sleep(POLL_INTERVAL)
    if group.backend == "nccl" and group.size == 0:
        raise RuntimeError("the process group across replicas was aborted before the GPU had finished the step")
