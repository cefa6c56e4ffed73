"""Each rank has so many megabytes of its own, makes ten steps, and then evaluates without end."""

import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

import seamark

dist.init_process_group("gloo")
size = int(sys.argv[1]) * 10**6 // 4 // 300
model = torch.nn.ParameterList(torch.full((size,), dist.get_rank() + number / 300) for number in range(300))
for step in seamark.track("ckpt", model=model).steps(100):
    time.sleep(1)
    if step == 10:
        Path("evaluates").touch()
        threading.Event().wait()
