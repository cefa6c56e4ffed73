"""The training of `whole_run.py`: ``train_race.py SYSTEM SETTINGS``. Its setup and its steps sleep.

Each rank has a state of its own, and a log. For Seamark, the script has no checkpoint code.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn

SHARD_MEGABYTES = 4

system = sys.argv[1]
settings = SimpleNamespace(**json.loads(sys.argv[2]))
if system == "dcp":
    import fsspec
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions


def report(what: str, **fields: object) -> None:
    """Tells the benchmark through a socket, because a file would be an output of the run."""
    message = {"what": what, "rank": rank, "at": time.monotonic(), **fields}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(json.dumps(message).encode(), f"{settings.control}/reports")


def has_mark(name: str) -> bool:
    return Path(settings.control, name).exists()


def stall(*_: object) -> None:
    """Blocks for as long as a copy from a GPU would. Seamark may read the state twice for one, which counts once."""
    # In a variable, this time would be a part of the training's state.
    last_stall = float(os.environ.get("LAST_STALL", "-inf"))
    if time.monotonic() - last_stall > 0.9 * settings.step and not has_mark("hurry"):
        time.sleep(settings.stall)
        os.environ["LAST_STALL"] = str(time.monotonic())
        report("stall")


def with_dcp() -> Iterator[int]:
    """Yields the steps that are left. Saves in the background at the interval, and blocks for a save at SIGTERM."""

    def state() -> dict[str, object]:
        # dcp takes plain tensors of the same name for replicas, and would save only one rank's.
        return {f"rank{rank}": {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}}

    def save_in_background(step: int) -> torch.futures.Future:
        began = time.monotonic()
        future = dcp.async_save(state(), checkpoint_id=f"{url}/{step}", process_group=group, async_stager=stager)
        future.add_done_callback(lambda _: report("saved", began=began))
        return future

    sigterms = []
    signal.signal(signal.SIGTERM, lambda number, _: sigterms.append(number))
    url = settings.url
    group = dist.new_group(backend="gloo")
    # A stager that is kept uses its memory again. Each of its options needs a GPU or another process.
    needless = ("use_pinned_memory", "use_shared_memory", "use_async_staging", "use_non_blocking_copy")
    stager = DefaultStager(StagingOptions(**dict.fromkeys(needless, False)))
    complete = fsspec.filesystem("s3").glob(f"{url}/*/.metadata")
    first = max((int(path.split("/")[-2]) for path in complete), default=0)
    if first:
        dcp.load({f"rank{rank}": {"model": model.state_dict()}}, checkpoint_id=f"{url}/{first}")
    saving = None
    # The first save comes at once, so that the race need not wait for the save cycle to begin.
    next_save = first + 1
    for step in range(first, settings.steps):
        yield step
        is_writing = saving is not None and not saving.done()
        flags = torch.tensor([len(sigterms), is_writing or has_mark("hurry")])
        dist.all_reduce(flags)
        must_stop, must_skip = flags.tolist()
        if must_stop:
            if saving is not None:
                saving.result()
            dcp.save(state(), checkpoint_id=f"{url}/{step + 1}", process_group=group)
            sys.exit(128 + signal.SIGTERM)
        if step + 1 >= next_save and not must_skip:
            if saving is not None:
                saving.result()
            saving = save_in_background(step + 1)
            next_save = step + 1 + settings.interval
    if saving is not None:
        saving.result()


def bits() -> str:
    """A digest of this rank's weights."""
    digest = hashlib.sha256()
    for weights in model.parameters():
        digest.update(weights.detach().numpy())
    return digest.hexdigest()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = nn.Linear(4, 1)
# After a fault it begins with other values, so the final bits are right only if each byte was restored.
offset = float(has_mark("failed"))
shards = (torch.rand(SHARD_MEGABYTES << 18).add_(offset) for _ in range(settings.megabytes // SHARD_MEGABYTES))
model.shards = nn.ParameterList(shards)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
optimizer.register_state_dict_pre_hook(stall)
time.sleep(0.0 if has_mark("hurry") else settings.setup)

for step in with_dcp() if system == "dcp" else range(settings.steps):
    loss = (model(torch.full((4,), math.sin(step + rank))) - math.cos(step)).square().sum()
    loss.backward()
    with torch.no_grad():
        for shard in model.shards:
            shard[step] += 1
    time.sleep(0.0 if has_mark("hurry") else settings.step)
    dist.barrier()
    optimizer.step()
    optimizer.zero_grad()
    with open(f"loss-{rank}.csv", "a") as log:
        print(step, loss.item(), sep=",", file=log)
    report("step", number=step)
report("end", bits=bits())
dist.barrier()
dist.destroy_process_group()
