"""jobs.py KIND: the programs of the jobs in coordinator.db."""

import os
import signal
import sys
import time
from pathlib import Path

kind = sys.argv[1]
rank = int(os.environ["RANK"])


def is_first(what):
    mark = Path(f"{kind}.{what}")
    found = mark.exists()
    mark.touch()
    return not found


if kind == "fails" and rank == 1:
    raise ValueError("no such column")
if kind == "waits":
    Path(f"waiting.{rank}").touch()
    while not Path("go").exists():
        time.sleep(0.05)
if kind in ("wrapped", "hangs", "trains"):
    import torch
    import torch.distributed as dist

    import seamark

if kind == "wrapped":

    @seamark.Wrapper(soft_timeout=5)
    def work(call: seamark.CallWrapper):
        dist.init_process_group("gloo")
        for step in range(5):
            if rank == 1 and step == 2 and is_first("exception"):
                raise KeyError("label")
            if rank == 1 and step == 3 and is_first("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
            if rank == 1 and step == 4 and is_first("hang"):
                time.sleep(600)
            dist.all_reduce(torch.ones(1))
            call.ping()

    work()
if kind in ("hangs", "trains"):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = seamark.track(kind, model=model, optimizer=optimizer)
    for step in state.steps(8):
        if kind == "hangs" and rank == 1 and step == 5 and is_first("hang"):
            time.sleep(600)
        model(torch.ones(2)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
Path(f"{kind}.done.{rank}").touch()
