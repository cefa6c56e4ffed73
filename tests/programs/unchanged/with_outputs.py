"""Writes outputs in several ways, beside files that are none. While NODE_HOLD exists, it is slow and does not end."""

import hashlib
import os
import subprocess
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, out = dist.get_rank(), Path(os.environ.get("OUT", "out"))
torch.manual_seed(0)
if os.environ["LOCAL_RANK"] == "0":
    subprocess.run("mkdir -p data && echo downloaded > data/set.bin", shell=True, check=True)
out.mkdir(exist_ok=True, parents=True)
log = (out / f"rank-{rank}.csv").open("a")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
for step in range(1, 1_000):
    loss = model(torch.randn(2, 4)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print(f"{step},{loss.item()}", file=log, flush=True)
    if rank == 0 and step % 10 == 0:
        torch.save(model.module.state_dict(), out / f"model-{step}.pt")
        (out / f"model-{step - 20}.pt").unlink(missing_ok=True)
        Path(f"sample-{step}.txt").write_text(f"{loss.item()}\n")
        unseen = f"echo {loss.item()} > {out}/latest.txt; echo secret > .env; date > notes.txt"
        subprocess.run(unseen, shell=True, check=True)
    if rank == 0:
        print(f"STEP {step} ", flush=True)
    if os.path.exists(os.environ.get("NODE_HOLD", "")):
        time.sleep(0.1)
    elif step >= int(os.environ["STEPS"]):
        break
if rank == 0:
    torch.save(model.module.state_dict(), "final.pt")
    print("RESULT", hashlib.md5(model.module.weight.detach().numpy().tobytes()).hexdigest())
dist.destroy_process_group()
