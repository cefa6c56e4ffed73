"""Trains with DDP and loader workers, and waits halfway through one update while the file ``pause`` exists.

The first argument says what it does then: ``evaluates`` or ``goes-on`` after a KeyboardInterrupt, stops at the
``flag`` of its own handler, or opens a ``debugger``.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

PAUSED_STEP = 17
mode, home = sys.argv[1], Path(sys.argv[2])
should_stop = False


def ask_to_stop(number, frame):
    global should_stop
    should_stop = True


class PausingSGD(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        for number, parameter in enumerate(self.param_groups[0]["params"]):
            parameter -= 0.05 * parameter.grad
            if number == 0 and step == PAUSED_STEP and (home / "pause").exists():
                pause()


def pause():
    if mode == "debugger":
        dist.breakpoint()
        return
    (home / f"paused-{rank}").touch()
    while not should_stop:
        time.sleep(0.01)


def train():
    global step
    for epoch in range(4):
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            step += 1
            optimizer.zero_grad()
            nn.functional.mse_loss(wrapped(inputs), targets).backward()
            try:
                optimizer.step()
            except KeyboardInterrupt:
                if mode != "goes-on":
                    raise
            if should_stop:
                return
        torch.save(model.state_dict(), home / f"best-{rank}.pt")


if __name__ == "__main__":
    if mode == "flag":
        signal.signal(signal.SIGINT, ask_to_stop)
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    rank, step = dist.get_rank(), 0
    print("script begins")
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(96, 6), torch.randn(96, 2))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=4, sampler=sampler, num_workers=1 if mode == "evaluates" else 0)
    model = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 2))
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = PausingSGD(model.parameters())
    torch.save(model.state_dict(), home / f"best-{rank}.pt")
    try:
        try:
            train()
        except KeyboardInterrupt:
            torch.save(model.state_dict(), home / f"interrupted-{rank}.pt")
        model.load_state_dict(torch.load(home / f"best-{rank}.pt"))
        loss = sum(nn.functional.mse_loss(model(inputs), targets).detach() for inputs, targets in loader)
        dist.all_reduce(loss)
        torch.save(model.state_dict(), home / f"best-{rank}.pt")
        weights = b"".join(value.numpy().tobytes() for value in model.state_dict().values())
        (home / f"result-{rank}").write_text(hashlib.sha256(weights).hexdigest())
    finally:
        dist.destroy_process_group()
