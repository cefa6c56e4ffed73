"""Small trainings with bad steps, and healthy ones that look like those.

    bad_steps.py OUT plain KIND,...                 # without any call of Seamark: the right results
    bad_steps.py OUT track|wrapped|live KIND,... WHAT:STEP:RANK,...

WHAT is ``nan`` (in the loss, once), ``shard`` (in the rank's own weights, once), ``flip`` (one bit of a bias, once),
``moment`` (one bit in the optimizer, once) or ``data`` (in the batch, each time). Without Seamark, a step with bad data
makes no update. Each rank appends its steps and its results to OUT/rank_N.jsonl. With ``kill``, the ranks take
each other for ranks on other hosts.
"""

from __future__ import annotations

import copy
import hashlib
import json
import math
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

OUT, API, KINDS = Path(sys.argv[1]), sys.argv[2], sys.argv[3].split(",")
FAULTS = sys.argv[4].split(",") if sys.argv[4:] else []
RANK, STEPS = int(os.environ["RANK"]), 12
ON_GPU = torch.cuda.is_available() and "BAD_STEPS_ON_GPU" in os.environ
DEVICE = torch.device(f"cuda:{RANK}" if ON_GPU else "cpu")


def report(event, kind, **fields):
    with (OUT / f"rank_{RANK}.jsonl").open("a") as file:
        print(json.dumps({"event": event, "kind": kind, **fields}), file=file)


def comes(what, step):
    name = f"{what}:{step}:{RANK}"
    if name not in FAULTS or (OUT / name).exists():
        return False
    if what != "data":
        (OUT / name).touch()
    return True


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor).data


class Model(nn.Module):
    """Beside its layers, it has things that are not finite for a reason."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 96), nn.LayerNorm(96), nn.Dropout(0.1), nn.Linear(96, 6))
        self.mask = nn.Parameter(torch.tensor([0.0, 0, 0, 0, 0, -math.inf]))
        self.register_buffer("lowest", torch.tensor(math.inf))

    def forward(self, inputs):
        return (self.layers(inputs) + self.mask).softmax(1)


def build(kind):
    torch.manual_seed(0)
    model = Model()
    if kind in ("scaler", "skipped"):
        model.layers[1] = nn.BatchNorm1d(96)
    if kind == "experts":
        model.expert = nn.Linear(6, 6)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["expert.weight", "expert.bias"])
    model.to(DEVICE)
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh(DEVICE.type, (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    made = {"model": model, "optimizer": optimizer, "schedule": torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9)}
    made["scaler"] = torch.amp.GradScaler(DEVICE.type, enabled=True) if kind == "scaler" else None
    return {name: thing for name, thing in made.items() if thing} | {"totals": {"best": math.inf, "mean": math.nan}}


def loss_of(kind, model, forward, step):
    if comes("kill", step):
        os.kill(os.getpid(), signal.SIGKILL)
    inputs = torch.randn(8, 6, generator=torch.Generator().manual_seed(100 * step + RANK)).to(DEVICE)
    if comes("data", step):
        inputs[3, 2] = math.nan
    torch.manual_seed(100 * step + RANK)
    loss = (forward(inputs) - inputs).square().mean()
    if kind == "experts" and RANK == 1 and step >= 5:
        loss = loss + model.expert(inputs).square().mean()
    overflows = kind == "scaler" and step in (3, 4) and RANK == 2
    return loss * (math.nan if comes("nan", step) else math.inf if overflows else 1.0)


def damage(model, optimizer, step):
    bias = model.layers[0].bias
    if comes("shard", step):
        local(bias)[0] = math.nan
    if comes("flip", step):
        local(bias).view(torch.int32)[0] ^= 1
    if comes("moment", step):
        local(optimizer.state[bias]["exp_avg_sq"]).view(torch.int32)[0] ^= 1


def train(kind, call=None):
    """The tests name the step that is computed again, so ``max_overhead`` must leave no snapshot out."""
    if API == "live":
        live = call.live(lambda: build(kind), str(OUT / kind), every=1, seed=None, max_overhead=None)
        made, steps = live.state.objects, live.steps(STEPS)
    else:
        made, steps = build(kind), range(STEPS)
    model, optimizer, scaler = made["model"], made["optimizer"], made.get("scaler")
    forward = model if kind == "fsdp" else DistributedDataParallel(model, find_unused_parameters=True)
    if API in ("track", "wrapped"):
        steps = seamark.track(OUT / kind, save_every=0, max_overhead=None, **made).steps(STEPS)
    for step in steps:
        report("step", kind, step=step)
        skips = API == "plain" and kind == "skipped" and any(fault.startswith(f"data:{step}:") for fault in FAULTS)
        buffers = copy.deepcopy(list(model.buffers()))
        # In local SGD, the ranks train apart after some steps, and average their weights now and then.
        is_apart = (kind == "local" and step >= 4) or (kind == "diloco")
        loss = loss_of(kind, model, model if is_apart else forward, step)
        (scaler.scale(loss) if scaler else loss).backward()
        updates = [lambda: scaler.step(optimizer), scaler.update] if scaler else [optimizer.step]
        if skips:
            updates = [lambda: [now.copy_(old) for now, old in zip(model.buffers(), buffers, strict=True)]]  # noqa: B023
        updates += [made["schedule"].step, optimizer.zero_grad, lambda: damage(model, optimizer, step)]  # noqa: B023
        if API == "live":
            live.commit(*updates)
            continue
        for update in updates:
            update()
        for weight in model.layers.parameters() if is_apart and step % 3 == 2 else ():
            dist.all_reduce(weight.data.div_(dist.get_world_size()))
    states = [value for entry in optimizer.state.values() for value in entry.values()]
    tensors = (local(tensor).cpu().numpy().tobytes() for tensor in (*model.state_dict().values(), *states))
    report("done", kind, sha256=hashlib.sha256(b"".join(tensors)).hexdigest())


def main(call=None):
    if any(fault.startswith("kill") for fault in FAULTS):
        os.environ["SEAMARK_NODE"] = f"host{RANK}"
    if ON_GPU:
        torch.cuda.set_device(DEVICE)
    dist.init_process_group("nccl" if ON_GPU else "gloo")
    for kind in KINDS:
        if API == "plain":
            # Only this kind has the bad data.
            FAULTS[:] = sys.argv[4].split(",") if kind == "skipped" else []
        train(kind, call)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    OUT.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    if API == "plain":
        main()
        os._exit(0)  # Python's cleanup would take two seconds
    import seamark

    if API == "track":
        main()
    else:

        @seamark.Wrapper()
        def wrapped(call: seamark.CallWrapper):
            main(call)

        wrapped()
