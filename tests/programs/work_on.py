"""A rank that works until it is told to end, and writes down its process, its steps and what was acknowledged.

Arguments: the directory of the records, and what it does: ``wrapped`` (trains with the others over Gloo), ``live``
(the same with live state), ``plain`` (works alone, without torch), ``shards`` (completes shards), or ``once`` (one
step). The file ``finish`` ends it.
"""

from __future__ import annotations

import json
import os
import sys
import time
from functools import partial
from pathlib import Path

import seamark

OUT = Path(sys.argv[1])
PACE = 0.03
SHARDS = 200_000
"""More than anybody completes."""
OUT.mkdir(exist_ok=True)
log = os.open(OUT / f"rank_{os.environ['RANK']}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)


def note(event: str, **fields: object) -> None:
    """A line that is whole, and stays if the process is killed."""
    line = {"event": event, "at": time.monotonic(), "pid": os.getpid(), **fields}
    os.write(log, json.dumps(line).encode() + b"\n")


def finished() -> bool:
    return (OUT / "finish").exists()


def wrapped() -> None:
    import torch
    import torch.distributed as dist

    @seamark.Wrapper()
    def train(call: seamark.CallWrapper) -> None:
        dist.init_process_group("gloo")
        end = torch.zeros(1)
        while not end:
            # All or none: who returned alone would leave the others in a collective.
            end.fill_(float(finished()))
            dist.all_reduce(end, dist.ReduceOp.MIN)
            note("step", iteration=call.iteration, rank=call.state.rank, world=call.state.world_size)
            call.ping()
            time.sleep(PACE)
        dist.destroy_process_group()

    train()


def live() -> None:
    import torch
    import torch.distributed as dist

    def build() -> dict[str, object]:
        model = torch.nn.Module()
        model.register_buffer("total", torch.zeros(1))
        return {"model": model}

    @seamark.Wrapper()
    def train(call: seamark.CallWrapper) -> None:
        dist.init_process_group("gloo")
        state = call.live(build, OUT / "saved", every=1_000_000)
        for _ in state.steps(1_000_000):
            time.sleep(PACE)
            ranks, end = both = torch.tensor([1.0, float(finished())])
            dist.all_reduce(both)
            state.commit(partial(state.model.total.add_, ranks))
            note("step", step=state.step, total=int(state.model.total), node=os.environ["SEAMARK_NODE"])
            if end:
                break

    train()


def plain() -> None:
    while not finished():
        note("step")
        time.sleep(PACE)


def shards() -> None:
    with seamark.shards("many", size=SHARDS, shard_size=1) as leased:
        for shard in leased:
            time.sleep(PACE)
            taken = shard.complete(f"of {shard.lease_id}")
            note("completed" if taken else "refused", shard=shard.number, lease=shard.lease_id)


with (OUT / f"rank_{os.environ['RANK']}.pids").open("a") as pids:
    pids.write(f"{os.getpid()}\n")
note("started", node=os.environ["SEAMARK_NODE"])
{"wrapped": wrapped, "live": live, "plain": plain, "shards": shards, "once": lambda: note("step")}[sys.argv[2]]()
note("ended")
