"""A small training that resumes from a checkpoint: as torchrun runs it, or wrapped.

Arguments: the number of steps, and ``wrapped`` for restarts in process. Without, a failure of any rank ends all.
"""

import hashlib
import os
import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn

import seamark
from seamark import checkpoints

steps, directory = int(sys.argv[1]), os.environ["SEAMARK_CHECKPOINT_DIR"]


def train(ping: Callable[[], None]) -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Linear(16, 16)
    found = [checkpoints.latest(directory) if rank == 0 else None]
    dist.broadcast_object_list(found)
    if found[0]:
        model.load_state_dict(checkpoints.load(found[0])["model"])
    for step in range(found[0].step + 1 if found[0] else 1, steps + 1):
        data = torch.randn(8, 16, generator=torch.Generator().manual_seed(step << 8 | rank))
        gradient = torch.autograd.grad(model(data).square().mean(), model.weight)[0]
        dist.all_reduce(gradient)
        with torch.no_grad():
            model.weight -= 0.1 * gradient
        if rank == 0 and step % 5 == 0:
            checkpoints.save(directory, step, {"model": model.state_dict()})
        ping()
        time.sleep(0.05)
    if rank == 0:
        print("final parameters sha256", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())


@seamark.Wrapper()
def train_wrapped(call: seamark.CallWrapper) -> None:
    train(call.ping)


if "wrapped" in sys.argv:
    train_wrapped()
else:
    train(lambda: None)
