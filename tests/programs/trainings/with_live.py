"""Trainings with ``call.live``: ``with_live.py FUNCTION [LEARNING_RATES]``"""

import copy
import itertools
import random
import sys
import time

import numpy as np
import torch
import torch.distributed as dist
from parts import SAMPLES, STEPS, batch, ddp, loss_of, network, validation_loss, with_adam
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import seamark


def train(live, *more, data=batch, model=None, steps=STEPS):
    model = ddp(live.model) if model is None else model
    for step in live.steps(steps):
        loss_of(model, data(step)).backward()
        live.commit(live.optimizer.step, *more, live.optimizer.zero_grad)


def noise(step):
    return torch.randn(4, 8)


def for_days(call):
    def build():
        objects = with_adam(network(nn.BatchNorm1d(8), nn.Dropout(0.2)))
        return {**objects, "schedule": lr_scheduler.LambdaLR(objects["optimizer"], lambda step: min(1, step / 30))}

    live = call.live(build, "ckpt", every=1000)
    train(live, live.schedule.step, data=noise, steps=10**9)


def mixed_precision(call):
    live = call.live(lambda: {**with_adam(), "scaler": torch.amp.GradScaler("cpu", growth_interval=3)}, "ckpt")
    model = ddp(live.model)
    for _ in live.steps(STEPS):
        for _ in range(2):
            with torch.autocast("cpu", torch.bfloat16):
                loss = loss_of(model, torch.tensor(np.random.randn(4, 8) * random.random()).float())
            live.scaler.scale(loss).backward()
        live.scaler.unscale_(live.optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        live.commit(lambda: live.scaler.step(live.optimizer), live.scaler.update, live.optimizer.zero_grad)


def gan(call):
    def build():
        maker, critic = nn.Linear(8, 8), network()
        optimizers = {
            "of_maker": torch.optim.Adam(maker.parameters()),
            "of_critic": torch.optim.RMSprop(critic.parameters()),
        }
        return {"maker": maker, "critic": critic, **optimizers}

    torch.manual_seed(0)
    live = call.live(build, "ckpt")
    maker, critic = ddp(live.maker), ddp(live.critic)
    for step in live.steps(STEPS):
        if step % 2:
            live.critic(maker(noise(step))).mean().backward()
        else:
            critic(torch.cat([batch(step), live.maker(noise(step)).detach()])).diff(dim=0).square().mean().backward()
        optimizer = live.of_maker if step % 2 else live.of_critic
        live.commit(optimizer.step, live.maker.zero_grad, live.critic.zero_grad)


def two_optimizers(call):
    def build():
        model = network()
        body = torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.9)
        return {"model": model, "optimizer": body, "head": torch.optim.Adam(model[2].parameters())}

    live = call.live(build, "ckpt")
    train(live, live.head.step, live.head.zero_grad, steps=10)


def averaged(call):
    def build():
        objects = with_adam()
        return {**objects, "ema": torch.optim.swa_utils.AveragedModel(objects["model"])}

    live = call.live(build, "ckpt")
    train(live, lambda: live.ema.update_parameters(live.model))


def loader_with_workers(call):
    live = call.live(with_adam, "ckpt")
    batches = live.data(DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES), num_workers=1))
    train(live, data=lambda step: next(batches))


def fsdp(call):
    from torch.distributed.fsdp import fully_shard

    live = call.live(lambda: with_adam(fully_shard(network(), mesh=init_device_mesh("cpu", (2,)))), "ckpt")
    train(live, model=live.model)


def sweep(call, lr):
    train(call.live(lambda: with_adam(lr=lr), f"ckpt-{lr}"), steps=6)


def two_stages(call):
    first = call.live(with_adam, "first")
    train(first, steps=12)
    train(call.live(lambda: with_adam(copy.deepcopy(first.model), lr=0.001), "second"), steps=12)


def own_seed(call):
    torch.manual_seed(42 + dist.get_rank())
    pretrained = nn.Linear(8, 1)
    nn.init.ones_(pretrained.weight), nn.init.zeros_(pretrained.bias)
    train(call.live(lambda: with_adam(copy.deepcopy(pretrained)), "ckpt"), data=noise)


def best_in_a_dict(call):
    live = call.live(lambda: {**with_adam(), "best": {"loss": 1e9, "history": []}}, "ckpt")
    model = ddp(live.model)

    for step in live.steps(STEPS):
        live.best["history"].append(loss := validation_loss(step))
        if loss < live.best["loss"] and dist.get_rank() == 0:
            torch.save({"model": live.model.state_dict(), "time": time.time()}, "best.pt")
        live.best["loss"] = min(loss, live.best["loss"])
        loss_of(model, batch(step)).backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def generator(call):
    live = call.live(lambda: {**with_adam(), "draws": torch.Generator().manual_seed(dist.get_rank())}, "ckpt")
    train(live, data=lambda step: torch.randn(4, 8, generator=live.draws))


def hidden_state(call):
    live = call.live(lambda: {**with_adam(), "carried": {"inputs": torch.zeros(4, 8)}}, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS):
        inputs = live.carried["inputs"] = batch(step) + live.carried["inputs"] / 2
        loss_of(model, inputs).backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def unfreezing(call):
    def build():
        objects = with_adam()
        objects["model"][0].requires_grad_(False)
        return objects

    live = call.live(build, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS):
        if step == 12:
            model = ddp(live.model.requires_grad_(True))
        loss_of(model, batch(step)).backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def skipped_steps(call):
    live = call.live(with_adam, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS + 4):
        loss = loss_of(model, batch(step))
        if step % 6 == 5:
            continue
        loss.backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def fake_group(call):
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("data", "unused"), backend_override={"unused": "fake"})
    live = call.live(with_adam, "ckpt")
    train(live, model=nn.parallel.DistributedDataParallel(live.model, process_group=mesh.get_group("data")))


class Nested(torch.optim.Adam):
    def state_dict(self):
        return {"all": super().state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state["all"])


def nested_optimizer_state(call):
    def build():
        model = network()
        return {"model": model, "optimizer": Nested(model.parameters())}

    train(call.live(build, "ckpt"))


def tensor_parallel(call):
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    def build():
        torch.manual_seed(0)
        model = network(nn.Linear(8, 8), nn.Dropout(0.2))
        parallelize_module(model, init_device_mesh("cpu", (2,)), {"0": ColwiseParallel(), "2": RowwiseParallel()})
        return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), foreach=False)}

    live = call.live(build, "ckpt")
    train(live, model=live.model, data=lambda step: SAMPLES[step : step + 4])


class Stream(IterableDataset):
    """Its state has the place in the samples, but not those that wait in the buffer for shuffling."""

    read = 0

    def __iter__(self):
        waiting, order = [], random.Random(dist.get_rank())
        for sample in itertools.islice(itertools.cycle(SAMPLES), self.read, None):
            self.read += 1
            waiting.append(sample)
            if len(waiting) > 10:
                yield waiting.pop(order.randrange(10))

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.read = state["read"]


def shuffled_stream(call):
    from torchdata.stateful_dataloader import StatefulDataLoader

    live = call.live(with_adam, "ckpt")
    batches = live.data(StatefulDataLoader(Stream(), 4))
    train(live, data=lambda step: next(batches))


def pipeline(call):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    torch.manual_seed(rank := dist.get_rank())
    live = call.live(lambda: with_adam(nn.Linear(8, 8)), "ckpt")
    schedule = ScheduleGPipe(PipelineStage(live.model, rank, 2, torch.device("cpu")), 2, nn.functional.mse_loss)
    for step in live.steps(STEPS):
        schedule.step(target=batch(step)) if rank else schedule.step(batch(step))
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


# --- refused ---------------------------------------------------------------------------------------------------------


def zero(call):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def build():
        model = network()
        return {"model": model, "optimizer": ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)}

    train(call.live(build, "ckpt"))


def load_after_live(call):
    live = call.live(with_adam, "ckpt")
    live.model.load_state_dict({name: weight + 1 for name, weight in network().state_dict().items()})
    train(live)


def ema_not_in_build(call):
    live = call.live(with_adam, "ckpt")
    ema = copy.deepcopy(live.model)

    @torch.no_grad()
    def average():
        for old, new in zip(ema.parameters(), live.model.parameters(), strict=True):
            old.lerp_(new, 0.1)

    train(live, average)


def directory_by_process(call):
    train(call.live(with_adam, f"outputs/{time.time_ns()}"))


def step_outside_commit(call):
    live = call.live(with_adam, "ckpt")
    for step in live.steps(STEPS):
        loss_of(live.model, batch(step)).backward()
        live.optimizer.step()
        live.commit(live.optimizer.zero_grad)


# --- mistakes --------------------------------------------------------------------------------------------------------


def best_in_a_variable(call):
    live = call.live(with_adam, "ckpt")
    model, best = ddp(live.model), 1e9
    for step in live.steps(10**9):
        loss_of(model, batch(step)).backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
        if dist.get_rank() == 0 and validation_loss(step) < best:
            best = validation_loss(step)
            torch.save({"step": step, "time": time.time()}, "best.pt")


def batch_fetched_ahead(call):
    live = call.live(with_adam, "ckpt")
    model, inputs = ddp(live.model), noise(0)
    for step in live.steps(STEPS):
        loss, inputs = loss_of(model, inputs), noise(step)
        loss.backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def no_zero_grad(call):
    live = call.live(with_adam, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS):
        loss_of(model, batch(step)).backward()
        live.commit(live.optimizer.step)


def ema_after_commit(call):
    live = call.live(lambda: {**with_adam(), "ema": network()}, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS):
        loss_of(model, batch(step)).backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
        for old, new in zip(live.ema.parameters(), live.model.parameters(), strict=True):
            old.data.lerp_(new.data, 0.1)


def hook_not_in_build(call):
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    live = call.live(with_adam, "ckpt")
    # Over Gloo, the collective of find_unused_parameters could overtake those of the hook.
    model = nn.parallel.DistributedDataParallel(live.model)
    model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)
    train(live, model=model)


class Tokens:
    seen = 0

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        pass


def state_not_loaded(call):
    live = call.live(lambda: {**with_adam(), "tokens": Tokens()}, "ckpt")
    train(live, lambda: setattr(live.tokens, "seen", live.tokens.seen + 4))


@seamark.Wrapper()
def main(options: dict, call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    globals()[sys.argv[1]](call, **options)


if __name__ == "__main__":
    for options in [{"lr": float(lr)} for lr in sys.argv[2:]] or [{}]:
        main(options)
