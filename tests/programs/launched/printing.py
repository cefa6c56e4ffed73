"""``printing.py NAME [SIGNAL]``: a training without a seed. It prints its steps, and appends a row to ``results``.

Once, it sends ``SIGNAL`` to itself in step 5, or to the job's command if that is not SIGKILL.
"""

import os
import pathlib
import signal
import sys
import time

import torch

name, fault = [*sys.argv, ""][1:3]
if "WORLD_SIZE" in os.environ:
    torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
if torch.distributed.is_initialized():
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def fail_once():
    if fault and not os.path.exists(f"{name}.happened"):
        pathlib.Path(f"{name}.happened").touch()
        pid = os.getpid() if fault == "SIGKILL" else int(pathlib.Path("command.pid").read_text())
        os.kill(pid, signal.Signals[fault])
        time.sleep(3)


for step in range(10):
    loss = model(torch.randn(2, 4)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(name, step)
    if step == 5:
        fail_once()
if os.environ.get("RANK", "0") == "0":
    torch.save(model.state_dict(), f"{name}.pt")
    with open("results", "a") as file:
        print(name, file=file)
