"""Trains with a custom loop, transformers or Lightning. With --rates, it is the plain reference for a changed run."""

import argparse
import hashlib
import json
import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["loop", "transformers", "lightning"])
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--lr", type=float, default=0.02)
parser.add_argument("--cosine", action="store_true")
parser.add_argument("--rates", type=json.loads, help="the rate of each step, or null to leave out its update")
args = parser.parse_args()
STEPS = 8 * args.epochs
torch.manual_seed(0)
data = [{"inputs": row} for row in torch.randn(64, 8)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.2), nn.Linear(8, 1))

    def forward(self, inputs):
        return {"loss": (self.layers(inputs) - inputs.sum(1, keepdim=True)).square().mean()}


def optimizer_and_schedule(model):
    optimizer, schedules = torch.optim.AdamW(model.parameters(), lr=args.lr), torch.optim.lr_scheduler
    return optimizer, schedules.CosineAnnealingLR(optimizer, STEPS) if args.cosine else schedules.ConstantLR(
        optimizer, 1
    )


def before_step(step, optimizer):
    if dist.get_rank() == 0:
        print(f"STEP {step} {optimizer.param_groups[0]['lr']!r}", flush=True)
    if os.path.exists(os.environ.get("NODE_HOLD", "")):
        time.sleep(0.2)


def change(optimizer, arguments, named):
    rate = args.rates.pop(0)
    # Lightning makes its backward pass in a closure.
    loss = named["closure"]() if named.get("closure") else None
    for group in optimizer.param_groups:
        group["lr"] = rate or 0.0
        for weight in group["params"] if rate is None else ():
            weight.grad = None
    return arguments[:1], {"closure": lambda: loss}


def with_loop(model):
    dist.init_process_group("gloo")
    sampler, ddp = DistributedSampler(data), nn.parallel.DistributedDataParallel(model)
    loader, (optimizer, schedule) = DataLoader(data, 4, sampler=sampler), optimizer_and_schedule(model)
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            before_step(8 * epoch + index, optimizer)
            ddp(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()


def with_transformers(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_step_begin(self, _, state, control, optimizer, **more):
            before_step(state.global_step, optimizer)

    settings = TrainingArguments(
        "out",
        num_train_epochs=args.epochs,
        learning_rate=args.lr,
        lr_scheduler_type="cosine" if args.cosine else "constant",
        per_device_train_batch_size=4,
        save_steps=5,
        save_total_limit=2,
        use_cpu=True,
        ddp_backend="gloo",
        disable_tqdm=True,
    )
    Trainer(model, settings, train_dataset=data, callbacks=[Report()]).train()


def with_lightning(model):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            before_step(self.global_step, self.optimizers())
            self.log("loss", loss := self.model(**batch)["loss"])
            return loss

        def configure_optimizers(self):
            optimizer, schedule = optimizer_and_schedule(self)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=args.epochs,
        logger=lightning.pytorch.loggers.CSVLogger("out"),
        log_every_n_steps=1,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(data, 4, shuffle=True))


if args.rates:
    register_optimizer_step_pre_hook(change)
trained = Model()
{"loop": with_loop, "transformers": with_transformers, "lightning": with_lightning}[args.kind](trained)
if dist.get_rank() == 0:
    weights = b"".join(weight.detach().numpy().tobytes() for weight in trained.parameters())
    print("RESULT", hashlib.md5(weights).hexdigest())
dist.destroy_process_group()
