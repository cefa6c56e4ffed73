"""Training loops for the tests of ``--drill``. The argument names the variant."""

import gc
import gzip
import json
import os
import sys
from pathlib import Path

import torch

import seamark
from seamark._engine.pacing import Pacing
from seamark._worker.errors.hook_errors import contained

VARIANT, RANK = sys.argv[1], int(os.environ["RANK"])


def build():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
    return model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def update(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(5, 3)).square().mean().backward()
    optimizer.step()


def counted_failures():
    return max((thing.failures.total for thing in gc.get_objects() if type(thing) is Pacing), default=0)


def train(steps):
    model, optimizer = build()
    for step in range(steps):
        update(model, optimizer)
        if VARIANT == "internal error" and (RANK, step) == (0, 6):
            with contained():
                raise LookupError("as in a hook")
        if step == steps - 1:
            failures = counted_failures()
    return failures


@seamark.Wrapper()
def train_in_wrapper():
    torch.distributed.init_process_group("gloo")
    model, optimizer = build()
    for _ in seamark.track(None, model=model, optimizer=optimizer).steps(20):
        update(model, optimizer)


def train_with_stream():
    """Only rank 0 has the file, and the drill would kill rank 1."""
    with gzip.open("steps.gz" if RANK == 0 else os.devnull, "wb"):
        train(20)


if VARIANT == "wrapper":
    train_in_wrapper()
elif VARIANT == "stream":
    torch.distributed.init_process_group("gloo")
    train_with_stream()
    torch.distributed.destroy_process_group()
else:
    torch.distributed.init_process_group("gloo")
    counts = [train(7)] if VARIANT == "short" else [train(20), train(21)]
    if RANK == 0:
        Path("failures.json").write_text(json.dumps(counts))
    torch.distributed.destroy_process_group()
