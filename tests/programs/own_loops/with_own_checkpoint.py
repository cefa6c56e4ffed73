"""Saves and loads its own checkpoint of 1.5 MiB. Arguments: its directory, and a directory for signs and the result.

Before step N it waits while the file ``hold-N`` exists.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

os.chdir(sys.argv[1])
signs = Path(sys.argv[2])
dist.init_process_group("gloo")
torch.manual_seed(3)
network = torch.nn.Linear(512, 256, bias=False)
parallel = torch.nn.parallel.DistributedDataParallel(network)
optimizer = torch.optim.AdamW(network.parameters())
first = 0
if os.path.isfile("own.pth"):
    weights, moments, first = torch.load("own.pth")
    network.load_state_dict(weights)
    optimizer.load_state_dict(moments)
print(f"begins at {first}\n", end="", flush=True)
for step in range(first, 24):
    print(f"before step {step};\n", end="", flush=True)
    while (signs / f"hold-{step}").exists():
        time.sleep(0.01)
    parallel(torch.full((2, 512), step / 24)).sin().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 6 == 5 and dist.get_rank() == 0:
        torch.save((network.state_dict(), optimizer.state_dict(), step + 1), "own.new")
        os.replace("own.new", "own.pth")
    # A checkpoint needs a snapshot, and snapshots get only a share of the time.
    time.sleep(0.1)
(signs / "result").write_text(repr(network.weight.sum().item()))
dist.destroy_process_group()
