"""What it costs to follow a script's loaders, variables and loops, and how soon a loader is back at its position.

    python benchmarks/own_loops.py --json own_loops.json

All runs in one process for each figure, without daemons, on one thread.
"""

from __future__ import annotations

import argparse
import itertools
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import torch
from torch.utils.data import DataLoader, Dataset

from seamark._base.environment import AUTO_RESUME, MEMORY_FD
from seamark._base.system_calls import memfd_create
from seamark._state.loaders.batches import Epoch
from seamark._worker.host.host_memory import MEMFD_NAME

BATCH = 32
ROUNDS = 5

STEPS = """
import statistics, sys, time, torch
torch.set_num_threads(1)
layers, samples = map(int, sys.argv[2:])
data = [(f"{number}.jpg", number % 10) for number in range(samples)]
model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(layers)))
optimizer, steps, gaps, ended, total = torch.optim.AdamW(model.parameters()), range(200), [], 0.0, 0.0
if sys.argv[1] == "track":
    import seamark
    steps = seamark.track(None, max_overhead=None, model=model, optimizer=optimizer).steps(200)
for step in steps:
    gaps.append(time.perf_counter() - ended)
    loss = model(torch.ones(16) * data[step][1]).square().mean()
    loss.backward(), optimizer.step(), optimizer.zero_grad()
    total += loss.item()
    time.sleep(0.02)
    ended = time.perf_counter()
print(statistics.median(gaps[20:]))
"""
HOT_LOOP = """
import time, torch
def count(words):
    counts = {}
    for word in words:
        counts[word] = counts.get(word, 0) + 1
    return counts
words, times = [str(number % 1000) for number in range(1_000_000)], []
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
for _ in "123456789":
    began = time.process_time(); count(words); times.append(time.process_time() - began)
print(min(times[:3]), min(times[3:]))
"""
LAUNCHER = """
import contextlib, os, runpy, sys
sys.argv, around = sys.argv[1:], contextlib.nullcontext()
if "SEAMARK_AUTO_RESUME" in os.environ:
    from seamark.integrations import auto_resume
    from seamark.integrations.own_loops import hooks
    auto_resume.install()
    around = hooks.running_script(sys.argv)
with around:
    runpy.run_path(sys.argv[0], run_name="__main__")
"""


class Pictures(Dataset[torch.Tensor]):
    """A sample takes so much processor time, as decoding does."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.loads = seconds, multiprocessing.Value("i", 0)

    def __len__(self) -> int:
        return 10_100 * BATCH

    def __getitem__(self, index: int) -> torch.Tensor:
        with self.loads.get_lock():
            self.loads.value += 1
        until = time.process_time() + self.seconds
        while time.process_time() < until:
            pass
        return torch.rand(3, 8, 8) + index


def loader_of(data: Pictures, workers: int) -> DataLoader[torch.Tensor]:
    torch.manual_seed(0)
    return DataLoader(data, BATCH, shuffle=True, num_workers=workers)


def way_back(taken: int, workers: int) -> dict[str, float]:
    """Until the first new batch after a fault at this batch, with samples of 2 ms."""
    first = Epoch(loader_of(Pictures(0.0), workers), 0, 0)
    for _ in itertools.islice(first, taken):
        pass
    seconds, loaded = [], 0
    for _ in range(ROUNDS):
        again, began = Epoch(loader_of(data := Pictures(0.002), workers), 0, 0), time.perf_counter()
        again.go_before_last(first.position(), bool)
        next(again)
        seconds.append(time.perf_counter() - began)
        loaded = data.loads.value // BATCH
        again.close()
    return {"seconds": median(seconds), "batches loaded": loaded}


def cost_of_a_batch() -> dict[str, float]:
    """Seconds without workers, where all of it delays the step. Samples cost nothing here."""

    def seconds(batches: object) -> float:
        iterator = iter(batches)  # type: ignore[call-overload]
        next(iterator)
        began = time.process_time()
        for _ in itertools.islice(iterator, 500):
            pass
        return (time.process_time() - began) / 500

    plain = min(seconds(loader_of(Pictures(0.0), 0)) for _ in range(ROUNDS))
    followed = min(seconds(Epoch(loader_of(Pictures(0.0), 0), 0, 0)) for _ in range(ROUNDS))
    return {"plain": plain, "followed": followed}


def run(source: str, *arguments: str, resumes: bool) -> list[float]:
    with tempfile.TemporaryDirectory() as directory, open(memfd_create(MEMFD_NAME), "wb") as memory:
        Path(directory, "script.py").write_text(source)
        env = os.environ | {MEMORY_FD: str(memory.fileno()), "SEAMARK_MAX_OVERHEAD": "none"}
        done = subprocess.run(
            [sys.executable, "-c", LAUNCHER, f"{directory}/script.py", *arguments],
            env=env | ({AUTO_RESUME: "benchmark"} if resumes else {}),
            cwd=directory, pass_fds=[memory.fileno()], capture_output=True, text=True, check=True,
        )  # fmt: skip
    return list(map(float, done.stdout.split()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    output = parser.parse_args().json
    torch.set_num_threads(1)
    results: dict[str, object] = {}

    def note(name: str, result: object) -> None:
        results[name] = result
        print(name, result, flush=True)

    note("a batch", cost_of_a_batch())
    for workers, taken in itertools.product((0, 2), (10, 10_000)):
        note(f"back to batch {taken}, {workers} workers", way_back(taken, workers))
    for sizes in (("32", "200"), ("320", "200"), ("32", "1000000")):
        gaps = {entry: run(STEPS, entry, *sizes, resumes=entry == "flag")[0] for entry in ("track", "flag")}
        note("between two steps, {} layers, {} samples".format(*sizes), gaps)
    note("a hot loop, first and later", {str(resumes): run(HOT_LOOP, resumes=resumes) for resumes in (False, True)})
    if output:
        output.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
