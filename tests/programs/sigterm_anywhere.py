"""``sigterm_anywhere.py OUT COUNT SEED``: DDP, in which one rank gets SIGTERM at COUNT random moments.

These are in steps, in evaluations of rank 0, and in collectives, and always far from a planned vote.
"""

import hashlib
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

out, count, seed = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
APART, PLACES = 40, ("step", "evaluation", "collective")
if pacing := sys.modules.get("seamark._engine.pacing"):
    # As in a run that has settled: only the first steps of a process have votes nearby.
    pacing.CREDIT, pacing.VOTE_EVERY, pacing.BACK_OFF = 0.0, 1e6, 1000


def moment(step, place):
    """Has SIGTERM arrive within the next milliseconds, if this is the chosen rank and place."""
    number, chance = step // APART, random.Random(f"{seed} {step // APART}")
    chosen = APART * number + chance.randrange(20, 30), PLACES[number % 3], chance.randrange(dist.get_world_size())
    mark = out / f"sigterm-{number}-{step}"
    if number < count and chosen == (step, place, dist.get_rank()) and not mark.exists():
        mark.touch()
        threading.Timer(chance.uniform(0, 0.004), os.kill, (os.getpid(), signal.SIGTERM)).start()


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(1 + dist.get_rank())
    for step in range(int(sys.argv[4])):
        moment(step, "step")
        ddp(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        moment(step, "evaluation")
        if dist.get_rank() == 0:
            with torch.no_grad():
                model(torch.randn(4, 8))
            time.sleep(0.005)
        moment(step, "collective")
        dist.barrier()
    weights = b"".join(each.detach().numpy().tobytes() for each in model.parameters())
    if dist.get_rank() == 0:
        (out / "weights").write_text(hashlib.sha256(weights).hexdigest())
    dist.destroy_process_group()


main()
