"""``gpu_pinning.py BYTES`` pins a staging buffer for each GPU while that GPU launches kernels, and prints the times.

All GPUs do so at once, in a process each, because the driver holds a host-wide lock while it pins.
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.synchronize import Barrier

import torch

from seamark._storage.memory.slots import REST_FACTOR, SnapshotSlot
from seamark._worker.host.host_memory import HostMemory


def launch_seconds(tensor: torch.Tensor) -> float:
    """Times one small kernel, from its launch to its end."""
    began = time.perf_counter()
    tensor.add_(1).item()
    return time.perf_counter() - began


def measure(index: int, size: int, start: Barrier) -> None:
    """Prints how long one GPU's buffer takes to pin, and the longest kernel before and during that."""
    tensor = torch.zeros(1, device=index)
    launch_seconds(tensor)
    usual = max(launch_seconds(tensor) for _ in range(200))
    slot, rests = SnapshotSlot(HostMemory.private().area("pinned")), []
    start.wait(300.0)
    began = time.perf_counter()
    with ThreadPoolExecutor(1) as pool:
        growing = pool.submit(slot.grow, size, tensor.device, rest=rests.append)
        longest = launch_seconds(tensor)
        while not growing.done():
            longest = max(longest, launch_seconds(tensor))
        growing.result()
    seconds = time.perf_counter() - began
    if not slot.data(slot.ready - 1, 1).is_pinned():
        sys.exit(f"GPU {index}: CUDA has not pinned the whole buffer")
    print(
        f"GPU {index}: {size / 1e9:.2g} GB ready in {seconds:.2f} s, of which {sum(rests) / REST_FACTOR:.2f} s is "
        f"pinning; longest kernel {1e3 * longest:.1f} ms, before {1e3 * usual:.1f} ms",
        flush=True,
    )
    slot.free()


if __name__ == "__main__":
    count = torch.cuda.device_count()
    barrier = torch.multiprocessing.get_context("spawn").Barrier(count)
    torch.multiprocessing.spawn(measure, (int(sys.argv[1]), barrier), nprocs=count)
