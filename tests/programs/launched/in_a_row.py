"""``in_a_row.py NAME [WORD]...``: one of several trainings of a command, which all append to ``results``.

With ``stop``, it stops the job once, in step 5. With ``spawn``, it starts two ranks. With ``best``, it saves
``best.pt`` in step 2, and its result is computed from that file.
"""

import os
import pathlib
import signal
import sys
import time

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

name, *words = sys.argv[1:]


def stop_once():
    command = pathlib.Path("../command.pid")
    if command.exists() and os.system("mkdir ../happened 2>/dev/null") == 0:
        os.kill(int(command.read_text()), signal.SIGTERM)
        time.sleep(3)


def train(rank, port):
    if "spawn" in words:
        dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    elif "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    torch.manual_seed(len(name))
    model = torch.nn.Linear(4, 1)
    if dist.is_initialized():
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(10):
        loss = model(torch.randn(2, 4)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if rank == 0:
            print(name, step, flush=True)
            if step == 2 and "best" in words:
                torch.save(model.state_dict(), "best.pt")
            if step == 5 and "stop" in words:
                stop_once()
    if rank == 0:
        weights = torch.load("best.pt") if "best" in words else model.state_dict()
        with open("results", "a") as file:
            print(name, [each.tolist() for each in weights.values()], file=file)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    if "spawn" in words:
        mp.start_processes(train, (os.environ["PORT"],), nprocs=2, start_method=os.environ.get("START", "spawn"))
        with open("ended", "a") as file:
            print(name, file=file)
    else:
        train(int(os.environ.get("RANK", "0")), None)
