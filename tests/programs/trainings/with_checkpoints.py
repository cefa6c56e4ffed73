"""Trainings that save and load their own checkpoints: ``with_checkpoints.py FUNCTION [wrapped]``

Without ``wrapped``, they are scripts for torchrun that know nothing of Seamark.
"""

import copy
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from parts import SAMPLES, STEPS, batch, ddp, loss_of, network, save, with_adam
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler


def steps(objects, path="last.pt", every=5, until=STEPS):
    """The steps that are left after the checkpoint of these objects."""
    saved = torch.load(path) if os.path.exists(path) else {"step": 0}
    for name in objects.keys() & saved.keys():
        objects[name].load_state_dict(saved[name])
    for step in range(saved["step"], until):
        yield step
        if (step + 1) % every == 0:
            save(path, step=step + 1, time=time.time(), **{name: part.state_dict() for name, part in objects.items()})


def train(objects, numbers, *more, data=batch):
    model = ddp(objects["model"])
    for step in numbers:
        objects["optimizer"].zero_grad()
        loss_of(model, data(step)).backward()
        objects["optimizer"].step()
        for update in more:
            update()


def with_schedule(kind=lr_scheduler.CosineAnnealingLR, length=STEPS):
    objects = with_adam(network(nn.BatchNorm1d(8)))
    return {**objects, "schedule": kind(objects["optimizer"], length)}


def usual():
    objects = with_schedule()
    with open(f"log-{os.getpid()}.txt", "a") as log:
        train(objects, steps(objects), objects["schedule"].step, lambda: print(time.time(), file=log))
    save("trained.pt", **objects["model"].state_dict())


def with_seamarks_checkpoints():
    from seamark import checkpoints

    objects, directory = with_adam(), os.environ["SEAMARK_CHECKPOINT_DIR"]

    def numbers():
        saved = checkpoints.load(newest) if (newest := checkpoints.latest(directory)) else {"step": 0}
        for name in objects.keys() & saved.keys():
            objects[name].load_state_dict(saved[name])
        for step in range(saved["step"], 10**9):
            yield step
            if step % 4 == 3 and dist.get_rank() == 0:
                states = {name: part.state_dict() for name, part in objects.items()}
                checkpoints.save(directory, step + 1, {"step": step + 1, **states})

    train(objects, numbers())


def by_epochs():
    objects = with_adam()
    objects["schedule"] = lr_scheduler.ReduceLROnPlateau(objects["optimizer"], patience=0, threshold=0.5)
    loader, copy_to_evaluate = DataLoader(SAMPLES, 6, sampler=DistributedSampler(SAMPLES)), network()

    def batches():
        for epoch in steps(objects, every=1, until=5):
            loader.sampler.set_epoch(epoch)
            yield from loader
            copy_to_evaluate.load_state_dict(objects["model"].state_dict())
            objects["schedule"].step(loss_of(copy_to_evaluate, SAMPLES).item())

    train(objects, batches(), data=lambda inputs: inputs)


def fsdp_with_distributed_checkpoints():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model, optimizer = with_adam(fully_shard(network(), mesh=init_device_mesh("cpu", (2,)))).values()
    start = max((int(path.parent.name) for path in Path().glob("dcp/*/.metadata")), default=0)
    if start:
        dcp.load(state := dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=f"dcp/{start}")
        set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    for step in range(start, STEPS):
        loss_of(model, batch(step)).backward()
        optimizer.step(), optimizer.zero_grad()
        if step % 5 == 4:
            dcp.save(dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=f"dcp/{step + 1}")


def gan():
    critic, maker = network(), nn.Linear(8, 8)
    objects = {"critic": critic, "maker": maker}
    objects |= {f"of {name}": torch.optim.Adam(model.parameters()) for name, model in objects.items()}
    for step in steps(objects, every=2, until=10):
        for sign, name in ((1, "critic"), (-1, "maker")):
            objects[name].zero_grad()
            (sign * critic(maker(SAMPLES[step : step + 4])).mean()).backward()
            objects[f"of {name}"].step()
        dist.barrier()


def two_stages():
    model = network()
    for stage, kind in enumerate((torch.optim.Adagrad, torch.optim.Adam)):
        objects = {"model": model, "optimizer": kind(model.parameters())}
        train(objects, steps(objects, f"stage-{stage}.pt", every=3, until=12))


def not_deterministic():
    objects = with_adam()
    chance = torch.Generator().manual_seed(time.time_ns())
    train(objects, steps(objects), data=lambda step: batch(step) + 1e-5 * torch.randn(4, 8, generator=chance))


# --- mistakes --------------------------------------------------------------------------------------------------------


def no_resume():
    train(with_adam(), range(STEPS))


def saves_seldom():
    objects = with_adam()
    train(objects, steps(objects, every=1000, until=10**9))


def forgotten_schedule():
    objects = with_schedule()
    schedule = objects.pop("schedule")
    train(objects, steps(objects), schedule.step)


def forgotten_slow_schedule():
    objects = with_schedule(lr_scheduler.StepLR, 1000)
    schedule = objects.pop("schedule")
    train(objects, steps(objects), schedule.step)


def forgotten_optimizer():
    objects = with_adam()
    train(objects, steps({"model": objects["model"]}))


def forgotten_buffers():
    objects = with_adam(network(nn.BatchNorm1d(8)))
    parameters = nn.ParameterList(objects["model"].parameters())
    train(objects, steps({"parameters": parameters, "optimizer": objects["optimizer"]}))


def forgotten_ema():
    objects = with_adam()
    ema = copy.deepcopy(objects["model"])
    train(objects, steps(objects), lambda: ema[0].weight.data.lerp_(objects["model"][0].weight.data, 0.1))


def forgotten_random_numbers():
    objects = with_adam(network(nn.Dropout(0.2)))
    train(objects, steps(objects))


def forgotten_step():
    objects = with_adam()
    saving = steps(objects, until=10**9)
    train(objects, (step for step, _ in zip(range(STEPS), saving, strict=False)), data=lambda step: SAMPLES)


def not_deterministic_and_forgotten_optimizer():
    objects = with_adam()
    chance = torch.Generator().manual_seed(time.time_ns())
    numbers = steps({"model": objects["model"]})
    train(objects, numbers, data=lambda step: batch(step) + 1e-5 * torch.randn(4, 8, generator=chance))


def no_seed():
    torch.seed()
    objects = with_adam(nn.Linear(8, 1))
    train(objects, steps(objects))


def cannot_load():
    objects = with_adam()
    if os.path.exists("last.pt"):
        objects["model"].load_state_dict(torch.load("last.pt")["weights"])
    train(objects, steps(objects))


def main():
    dist.init_process_group("gloo")
    globals()[sys.argv[1]]()


if __name__ == "__main__":
    if "wrapped" in sys.argv:
        import seamark

        main = seamark.Wrapper()(main)
    main()
