"""``hidden_on_one_rank.py OUT``: two independent ranks, of which rank 1 takes its inputs from a generator in C.

Only the first steps get a snapshot. After 60 steps, rank 1 writes its pid to ``OUT/pid`` and waits for its end.
"""

import ctypes
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import seamark
from seamark._engine import pacing

pacing.CREDIT, pacing.MOST_STEPS_WITHOUT_VOTE = 0.0, 5
pid = Path(sys.argv[1], "pid")
dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in seamark.track(None, model=model, optimizer=optimizer, max_overhead=1e-9).steps(80):
    if step == 60 and dist.get_rank() == 1 and not pid.exists():
        pid.with_suffix(".new").write_text(str(os.getpid()))
        pid.with_suffix(".new").rename(pid)
        signal.pause()
    inputs = torch.ones(1) + dist.get_rank() * ctypes.CDLL(None).lrand48() / 2**29
    model(inputs).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
