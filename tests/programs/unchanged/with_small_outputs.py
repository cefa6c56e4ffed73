"""A training without Seamark that has a setup, logs, other small outputs and an ending.

A test sets its pace with files in the directory ``NODE_PACE``. While ``slow`` exists, the setup and the steps take
time. While ``unfinished`` exists, the script waits after its loop.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

BATCH = 4
STEPS_OF_EPOCH = 10
SETUP_SECONDS = 3.0
STEP_SECONDS = 0.4


def exists(name):
    return "NODE_PACE" in os.environ and os.path.exists(os.path.join(os.environ["NODE_PACE"], name))


def say(text):
    print(f"{text} of {os.getpid()}\n", end="", flush=True)


parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, required=True)
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--bank", type=int, default=0, help="rows of 1 kB that each rank keeps for itself")
args = parser.parse_args()

say("SETUP")
dist.init_process_group("gloo")
rank = dist.get_rank()
out = Path("out")
(out / "samples").mkdir(parents=True, exist_ok=True)
if rank == 0:
    (out / "config.json").write_text(json.dumps(vars(args)))
torch.manual_seed(0)
rows = torch.randn(BATCH * STEPS_OF_EPOCH * dist.get_world_size(), 8)
time.sleep(SETUP_SECONDS * exists("slow"))

model = torch.nn.Sequential(torch.nn.Linear(8, 15), torch.nn.Dropout(0.1), torch.nn.Linear(15, 8))
if args.sharded:
    fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)
sampler = torch.utils.data.DistributedSampler(rows)
loader = torch.utils.data.DataLoader(rows, BATCH, sampler=sampler)
torch.manual_seed(1 + rank)
bank = torch.randn(args.bank, 256)
step = 0
best = float("inf")

with open(out / f"train-{rank}.log", "w") as open_log:
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        total = 0.0
        for batch in loader:
            noise = bank[step % args.bank, :8] / 10 if args.bank else 0.0
            loss = (model(batch + noise) - batch).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            total += loss.item()
            bank[:, step % 8] += loss.item() / 100
            with open(out / f"losses-{rank}.csv", "a") as log:
                print(f"{step},{loss.item()}", file=log)
            print(f"step {step}: {total}", file=open_log)
            say(f"STEP {step}")
            time.sleep(STEP_SECONDS * exists("slow"))
        scheduler.step()
        (out / f"samples/{epoch}-{rank}.txt").write_text(f"{batch.tolist()}\n")
        (out / f"samples/{epoch - 2}-{rank}.txt").unlink(missing_ok=True)
        if rank == 0:
            (out / "metrics.tmp").write_text(json.dumps({"epoch": epoch, "loss": total}))
            os.replace(out / "metrics.tmp", out / "metrics.json")
        if total < best:
            best = total
            torch.save({"step": step, "loss": total}, out / f"best-{rank}.pt")

say("ENDING")
while exists("unfinished"):
    time.sleep(0.1)
weights = [weight.full_tensor() if args.sharded else weight for weight in model.parameters()]
torch.save([weight.tolist() for weight in weights], out / f"weights-{rank}.pt")
dist.barrier()
dist.destroy_process_group()
