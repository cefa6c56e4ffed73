"""Plain FSDP2 or a pipeline, without a wrapper. A test causes the faults.

    train_without_replicas.py OUT --directory CKPT    # with seamark.track
    train_without_replicas.py OUT --plain             # without any call of Seamark: the right result

The ranks report a digest of the whole state, which does not depend on their number. If the file OUT/steps exists, it
has the length of the training.
"""

from __future__ import annotations

import argparse
import json
import os
import queue
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("out", type=Path)
parser.add_argument("--directory", help="for checkpoints, which are written each second")
parser.add_argument("--width", type=int, default=100, help="the state has 48 bytes times its square")
parser.add_argument("--pause", type=float, default=0.0, help="seconds at the beginning of each step")
parser.add_argument("--pipeline", action="store_true")
parser.add_argument("--plain", action="store_true")
options = parser.parse_args()
OUT, WIDTH = options.out, options.width
# A list would come back after a fault, with the files that earlier processes have opened.
opened = queue.SimpleQueue()


def note_checkpoint(event, arguments):
    if event == "open" and str(arguments[0]).endswith(".pt"):
        opened.put(str(arguments[0]))


def sharded(model):
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    return lambda inputs: nn.functional.mse_loss(model(inputs), inputs).backward()


def pipelined(model):
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    rank, ranks, example = dist.get_rank(), dist.get_world_size(), torch.empty(2, WIDTH, requires_grad=True)
    stage = PipelineStage(model, rank, ranks, torch.device("cpu"), input_args=example, output_args=example)
    schedule = Schedule1F1B(stage, 4, loss_fn=nn.functional.mse_loss)
    return lambda inputs: schedule.step(*[inputs][: rank == 0], **({"target": inputs} if rank == ranks - 1 else {}))


def digest(model, optimizer):
    found = xxhash.xxh3_128()
    for parameter in model.parameters():
        for _, tensor in sorted({"weight": parameter, **optimizer.state.get(parameter, {})}.items()):
            found.update((tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().numpy())
    return found.hexdigest()


def report(event, **fields):
    generation = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    with (OUT / f"rank_{dist.get_rank()}.jsonl").open("a") as file:
        file.write(json.dumps({"event": event, "pid": os.getpid(), "generation": generation, **fields}) + "\n")


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH, bias=False), nn.Dropout(0.1), nn.Linear(2 * WIDTH, WIDTH))
    backward = pipelined(model) if options.pipeline else sharded(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    torch.manual_seed(dist.get_rank())
    length = int((OUT / "steps").read_text()) if (OUT / "steps").exists() else 10**6
    steps, first = range(length), 0
    if not options.plain:
        import seamark

        sys.addaudithook(note_checkpoint)
        # The tests count the repeated steps of a long run with tiny steps, where the default would leave snapshots out.
        state = seamark.track(options.directory, save_every=1, max_overhead=None, model=model, optimizer=optimizer)
        steps, first = state.steps(length), state.step
    for step in steps:
        if step == first:
            files = [opened.get() for _ in range(opened.qsize())]
            report("begins", steps=step, state=digest(model, optimizer), ranks=dist.get_world_size(), opened=files)
        time.sleep(options.pause)
        backward(torch.randn(8, WIDTH))
        optimizer.step()
        optimizer.zero_grad()
        report("finished", steps=step + 1, state=digest(model, optimizer))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    OUT.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    main()
    if options.plain:
        os._exit(0)  # Python's cleanup would take two seconds
