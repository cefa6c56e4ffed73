"""``large_state.py``: 140 steps of DDP with a state of 50 MB. It knows nothing of Seamark.

The file ``reached`` appears in step 100. While the file ``evaluate`` exists, the script then stays in that step.
"""

import os
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2048, 2048))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(dist.get_rank())
for step in range(140):
    model(torch.randn(2, 2048)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 100 and dist.get_rank() == 0 and not os.path.exists("../reached"):
        os.mknod("../reached")
    while step == 100 and os.path.exists("../evaluate"):
        time.sleep(0.05)
if dist.get_rank() == 0:
    print(f"RESULT {model.module.weight.double().sum().item()!r} {model.module.bias[:3].tolist()}")
dist.destroy_process_group()
