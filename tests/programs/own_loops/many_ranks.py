"""``many_ranks.py [RANKS PORT]``: 40 steps of DDP. While ``$NODE_HOLD`` exists, step 35 does not end.

With arguments, it is the reference under plain Python. Its ranks are forked, so that they share torch's memory.
"""

import hashlib
import os
import resource
import sys
import time

import torch
import torch.distributed as dist
from torch import nn


def train():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(80, 80), nn.Dropout(0.1), nn.Linear(80, 80))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.Adam(model.parameters())
    torch.manual_seed(1 + dist.get_rank())
    for step in range(40):
        (model(torch.randn(4, 80)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
            print(f"STEP {step} of pid {os.getpid()} with {len(os.listdir('/proc/self/fd'))} of {limit}", flush=True)
        time.sleep(0.5 * os.path.exists(os.environ.get("NODE_HOLD", "")))
        while step == 35 and os.path.exists(os.environ.get("NODE_HOLD", "")):
            time.sleep(0.05)
    if dist.get_rank() == 0:
        weights = b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())
        print("RESULT", hashlib.md5(weights).hexdigest(), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if len(sys.argv) == 1:
    train()
else:
    import torch._dynamo

    os.environ |= {"WORLD_SIZE": sys.argv[1], "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": sys.argv[2]}
    for rank in range(int(sys.argv[1])):
        if not os.fork():
            os.environ["RANK"] = str(rank)
            train()
            os._exit(0)
    for _ in range(int(sys.argv[1])):
        os.wait()
