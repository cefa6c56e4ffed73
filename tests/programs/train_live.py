"""A training with live state whose ranks fail at random moments, half of them during an update.

    train_live.py OUT --faults 30 --seed 1 [--shards]

Without faults the result has the same digest. A file for each fault makes it happen once.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import functools
import hashlib
import json
import os
import random
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import seamark
from seamark._state import transfer
from seamark._worker.host.host_memory import host_memory

parser = argparse.ArgumentParser()
parser.add_argument("out", type=Path)
parser.add_argument("--faults", type=int, default=0)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--shards", action="store_true", help="FSDP2 on 2 x 2 ranks instead of DDP")
parser.add_argument("--replicas", type=int, default=2, help="of a sharded model")
parser.add_argument("--hold", type=int, nargs="*", default=[], help="steps in which the ranks wait for a file go_STEP")
parser.add_argument("--total-loss-at", type=int, default=-1, help="the step in which all ranks are killed")
parser.add_argument("--device", default="cpu", help="cpu or cuda")
parser.add_argument("--backend", default="gloo")
parser.add_argument("--device-id", action="store_true", help="so that torch splits new groups from the first one")
options = parser.parse_args()
torch.set_num_threads(1)
send = transfer._send
EVERY = 10
SAMPLES = torch.randn(100, 32, generator=torch.Generator().manual_seed(0))


class Statistics(nn.Module):
    """Changes a buffer in each forward pass, as BatchNorm does, and another one on some ranks only."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(32))
        self.register_buffer("peaks", torch.zeros(1))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        self.mean.mul_(0.9).add_(values.detach().mean(0), alpha=0.1)
        if values[0, 0] > values[1:4, 0].max():
            # The buffer gets another size, or only other values.
            size = 2 if values[0, 1] > values[1, 1] else 3
            self.peaks = self.peaks.mean() + values.detach()[0, :size]
        return values + 0.01 * self.mean


def build() -> dict[str, object]:
    torch.manual_seed(1)
    # Few different shapes: each new process takes a tenth of a second to plan the update of a sharded one.
    model = nn.Sequential(
        nn.Linear(32, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 32), Statistics(), nn.Linear(32, 8)
    ).to(options.device)
    if options.shards:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        replicas = options.replicas
        shards = dist.get_world_size() // replicas
        size, names = ((replicas, shards), ("replicate", "shard")) if replicas > 1 else ((shards,), ("shard",))
        fully_shard(model, mesh=init_device_mesh(options.device, size, mesh_dim_names=names))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    return {
        "model": model,
        "optimizer": optimizer,
        "schedule": torch.optim.lr_scheduler.MultiStepLR(optimizer, [20, 40]),
    }


class Faults:
    """The fault of each second step, the same on all ranks: its moment and its victims."""

    def __init__(self) -> None:
        chance = random.Random(options.seed)
        self._by_step: dict[int, tuple[str, set[int]]] = {}
        for number in range(options.faults):
            moment = chance.choice(["update"] * 5 + ["any"] * 3 + ["raise", "stop"])
            first = chance.randrange(4)
            second = (
                {(first + chance.choice([1, 3])) % 4}
                if moment in ("update", "any") and chance.random() < 0.3
                else set()
            )
            step = 1 + (options.steps - 2) * number // max(1, options.faults)
            # At the begin of such a step, rank 0 saves the one before in the background.
            during_save = options.backend == "nccl" and step % EVERY == 0
            self._by_step[step] = ("any", {0}) if during_save else (moment, {first} | second)
        if options.total_loss_at >= 0:
            self._by_step[options.total_loss_at] = ("update", {0, 1, 2, 3})

    def happen(self, step: int, *moments: str) -> None:
        """Kills or fails this rank if its fault is due at this moment."""
        moment, victims = self._by_step.get(step, ("", set()))
        rank = dist.get_rank()
        if moment not in moments or rank not in victims:
            return
        try:
            (options.out / f"fault_{step}_{rank}").touch(exist_ok=False)
        except FileExistsError:
            return
        if moment == "raise":
            raise ValueError(f"fault in step {step}")
        if step % 2:
            # As if its host were lost, with what it remembers of this rank's data.
            host_memory().within("0").area(f"positions {rank}").free()
        if moment == "any":
            kill_soon(0.02)
        else:
            os.kill(os.getpid(), signal.SIGSTOP if moment == "stop" else signal.SIGKILL)

    def during_restart(self, call: seamark.CallWrapper) -> None:
        """Kills a rank in each seventh restart, while the ranks exchange their states, and once a source."""
        source_dies = options.faults and not options.shards and call.iteration % 7 >= 5
        transfer._send = send_and_die if source_dies else send
        if not options.faults or call.iteration % 7 != 3:
            return
        # Each part of a sharded model is on two ranks: the one that still has it must live, or steps are repeated.
        if call.kept_live is None if options.shards else dist.get_rank() == call.iteration % 4:
            kill_soon(0.1)


def send_and_die(tensor: torch.Tensor, to: int) -> None:
    """Once in a training, a source dies between the header of its state and the tensors."""
    send(tensor, to)
    if tensor.dtype == torch.uint8:
        with contextlib.suppress(FileExistsError):
            (options.out / "source_killed").touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


def kill_soon(most: float) -> None:
    """Kills this process within so many seconds."""
    threading.Timer(random.uniform(0.0, most), os.kill, (os.getpid(), signal.SIGKILL)).start()


def digest(live: object) -> str:
    packed = live.state.packed()
    values = [*packed["model"].values(), *packed["model buffers"].values()]
    values += [value for entry in packed["optimizer"]["state"].values() for value in entry.values()]
    text = repr(packed["schedule"]["_last_lr"]).encode()
    return hashlib.sha256(text + b"".join(value.cpu().numpy().tobytes() for value in values)).hexdigest()


def report_whole(model: nn.Module) -> None:
    """Reports the parameters of all shards together."""
    parameters = [getattr(weight, "full_tensor", weight.detach)() for weight in model.parameters()]
    report(
        "whole", sha256=hashlib.sha256(b"".join(weight.cpu().numpy().tobytes() for weight in parameters)).hexdigest()
    )


@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> str:
    if options.device == "cuda":
        torch.cuda.set_device(call.state.local_rank % torch.cuda.device_count())
    device = torch.device("cuda", torch.cuda.current_device()) if options.device_id else None
    dist.init_process_group(options.backend, device_id=device)
    faults = Faults()
    faults.during_restart(call)
    # Simulated GPUs copy so slowly that the default would leave snapshots out.
    settings = {"max_overhead": None} if options.device == "cuda" else {}
    live = call.live(build, str(options.out / "ckpt"), every=EVERY, **settings)
    report("entered", step=live.step, source=call.state_source)
    ddp = {"find_unused_parameters": True} | ({"init_sync": False} if torch.__version__ >= (2, 7) else {})
    model = live.model if options.shards else nn.parallel.DistributedDataParallel(live.model, **ddp)
    loader = StatefulDataLoader if options.shards else DataLoader
    batches = live.data(loader(SAMPLES, batch_size=8, shuffle=True))
    for step in live.steps(options.steps):
        while step in options.hold and not (options.out / f"go_{step}").exists():
            time.sleep(0.002)
        inputs = next(batches).to(options.device)
        faults.happen(step, "any", "raise", "stop")
        model(inputs).square().mean().backward()
        broken = functools.partial(faults.happen, step, "update")
        live.commit(live.optimizer.step, broken, live.schedule.step, live.optimizer.zero_grad)
        report("step", step=step)
    with torch.no_grad():
        report_whole(live.model)
    return digest(live)


def report(event: str, **fields: object) -> None:
    with (options.out / f"rank_{os.environ['RANK']}.jsonl").open("a") as file:
        file.write(json.dumps({"event": event, "at": time.monotonic(), "pid": os.getpid(), **fields}) + "\n")


if __name__ == "__main__":
    options.out.mkdir(parents=True, exist_ok=True)
    # Not if a signal ends the process.
    atexit.register((options.out / f"exited_{os.environ['RANK']}").touch)
    report("done", sha256=train())
