"""``train_with_outputs.py FILES BYTES LOG_BYTES``: writes its outputs in one step, and then only a line in each step.

A step is a sleep. For each one, the script prints the wall time and its thread's CPU time outside of that sleep.
"""

import os
import subprocess
import sys
import time

import torch

files, size, log_size = map(int, sys.argv[1:])
LINE, LINES_IN_BLOCK, FILES_IN_FOLDER = 100, 10_000, 1_000
COPIES = f"""
import os, sys
data = os.urandom(1_000)
for folder in range(int(sys.argv[1])):
    os.makedirs(f"out/{{folder}}")
    for number in range({FILES_IN_FOLDER}):
        with open(f"out/{{folder}}/{{number}}.bin", "wb") as file:
            file.write(data)
"""
"""Equal files from another process are quick to write and to upload, so that the count alone can be measured."""


def write_outputs():
    if files and not size:
        os.mkdir("out")
        subprocess.run([sys.executable, "-I", "-c", COPIES, str(files // FILES_IN_FOLDER)], check=True)
    for number in range(files if size else 0):
        os.makedirs(folder := f"out/{number // FILES_IN_FOLDER}", exist_ok=True)
        with open(f"{folder}/{number}.bin", "wb") as file:
            file.write(os.urandom(size // files))
    for _ in range(log_size // ((LINE + 1) * LINES_IN_BLOCK)):
        print(os.urandom(LINE // 2 * LINES_IN_BLOCK).hex("\n", LINE // 2), file=log)


def pause(step, marks=[]):  # noqa: B006 - a snapshot needn't hold the clocks
    if marks:
        print(f"STEP {step} {time.perf_counter() - marks[0]} {time.thread_time() - marks[1]}", flush=True)
    time.sleep(0.5)
    marks[:] = time.perf_counter(), time.thread_time()


log = open("train.log", "w") if log_size else None  # noqa: SIM115
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 1_000_000):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    if step == 3:
        write_outputs()
    if log:
        print(f"step {step}", file=log, flush=True)
    pause(step)
