"""``alone.py NAME [WHAT]``: a training of one process, which writes its losses to NAME. It knows nothing of Seamark."""

import os
import pathlib
import signal
import subprocess
import sys
import threading
import time

import torch

name, what = [*sys.argv, ""][1:3]
torch.manual_seed(len(name))
model = torch.nn.Linear(4, 1)
optimizer, losses = torch.optim.SGD(model.parameters(), lr=0.1), []


def happen(step):
    # With an opener, --auto-resume does not take the file for a log, and leaves the repeated steps in it.
    with open(f"{name}.steps", "a", opener=os.open) as file:
        print(step, file=file)
    if step != 5:
        return
    if what == "meet":
        pathlib.Path(f"{name}.came").touch()
        while len(list(pathlib.Path().glob("*.came"))) < 2:
            time.sleep(0.01)
    elif what == "bug":
        raise ZeroDivisionError("a bug")
    elif what and not os.path.exists(f"{name}.happened"):
        pathlib.Path(f"{name}.happened").touch()
        if what == "child":
            subprocess.run([sys.executable, __file__, "child"], check=True)
        if what == "hang":
            threading.Event().wait()
        os.kill(os.getpid(), signal.SIGKILL)


for step in range(10):
    happen(step)
    loss = model(torch.randn(2, 4)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    losses.append(loss.item())
pathlib.Path(name).write_text(repr(losses))
