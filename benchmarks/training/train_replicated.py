"""``train_replicated.py MEGABYTES``: a DDP script without any call of Seamark, which reports its steps and sockets."""

import contextlib
import os
import sys
import time

import torch.distributed as dist
from replicated_model import build, train_step


def sockets():
    links = []
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            links.append(os.readlink(f"/proc/self/fd/{name}"))
    return [link for link in links if link.startswith("socket:")]


dist.init_process_group("gloo")
model, optimizer = build(int(sys.argv[1]))
print(f"SOCKETS {' '.join(sockets())}\n", end="", flush=True)
for step in range(100_000):
    train_step(model, optimizer)
    print(f"STEP {step} pid {os.getpid()}\n", end="", flush=True)
    time.sleep(0.2)
