"""Trains a compiled model, slowly while the file that NODE_HOLD names exists, with its cache where CACHE says."""

import hashlib
import os
import time

import torch
import torch._dynamo
import torch.distributed as dist

# Importing Dynamo has chosen the default directory already.
os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.path.abspath(os.environ["CACHE"].format(rank=os.environ["RANK"]))
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.GELU())
compiled, optimizer = torch.compile(model), torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 301):
    compiled(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    # A variable that held the counters would be restored with the loop's state.
    print(f"STEP {step} GRAPHS {torch._dynamo.utils.counters['inductor']['fxgraph_cache_miss']}", flush=True)
    time.sleep(0.3 * os.path.exists(os.environ["NODE_HOLD"]))
print("RESULT", hashlib.md5(model[0].weight.detach().numpy().tobytes()).hexdigest(), flush=True)
dist.destroy_process_group()
