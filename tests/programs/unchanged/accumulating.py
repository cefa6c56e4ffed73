"""Trains with gradient accumulation. From update 11 on, a batch of more than $ROOM samples runs out of GPU memory.

If there is a file named "kill", rank 1 removes it in update 13 and dies.
"""

import argparse
import itertools
import json
import os
import signal
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["loop", "counter", "next", "accelerate", "track", "transformers", "lightning"])
parser.add_argument("--batch-size", type=int)
parser.add_argument("--grad-accum", type=int)
parser.add_argument("--checkpoint", help="one of transformers")
if os.path.exists("config.json"):
    with open("config.json") as config:
        parser.set_defaults(**json.load(config))
args = parser.parse_args()
EPOCHS, UPDATES = 3, 24
torch.manual_seed(0)
data = [{"inputs": row} for row in torch.randn(96, 8, dtype=torch.float64)]
layers = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)).double()
optimizer = torch.optim.AdamW(layers.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, UPDATES)


def run_out_of_memory(gradient):
    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = layers

    def forward(self, inputs):
        loss = (self.layers(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        if schedule.last_epoch >= 11 and len(inputs) > int(os.environ["ROOM"]):
            loss.register_hook(run_out_of_memory)
        elif schedule.last_epoch == 13 and dist.get_rank() == 1 and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": loss}


def distributed():
    dist.init_process_group("gloo")
    loader = DataLoader(data, args.batch_size, sampler=DistributedSampler(data))
    return nn.parallel.DistributedDataParallel(Model()), loader


def update():
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()


def with_loop():
    model, loader = distributed()
    for epoch in range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for index, batch in enumerate(loader, 1):
            (model(**batch)["loss"] / args.grad_accum).backward()
            if index % args.grad_accum == 0:
                update()


def with_counter():
    model, loader = distributed()
    count = 0
    for _ in range(EPOCHS):
        for batch in loader:
            (model(**batch)["loss"] / args.grad_accum).backward()
            count += 1
            if count % args.grad_accum == 0:
                update()


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=args.grad_accum)
    loader = DataLoader(data, args.batch_size, shuffle=True)
    model, prepared, loader = accelerator.prepare(Model(), optimizer, loader)
    for _ in range(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                prepared.step()
                prepared.zero_grad()
            if accelerator.sync_gradients:
                schedule.step()


def endless(loader):
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def with_next():
    model, loader = distributed()
    batches = endless(loader)
    for _ in range(UPDATES):
        for _ in range(args.grad_accum):
            (model(**next(batches))["loss"] / args.grad_accum).backward()
        update()


def with_track():
    import seamark

    model, loader = distributed()
    state = seamark.track("saved", model=model, optimizer=optimizer, schedule=schedule)
    batches = state.data(loader)
    for _ in state.steps(UPDATES):
        for _ in range(args.grad_accum):
            (model(**next(batches))["loss"] / args.grad_accum).backward()
        update()


def with_transformers():
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=args.batch_size,
        gradient_accumulation_steps=args.grad_accum,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        save_steps=10,
    )
    Trainer(Model(), settings, train_dataset=data, optimizers=(optimizer, schedule)).train(args.checkpoint)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        precision="64-true",
        max_epochs=EPOCHS,
        accumulate_grad_batches=args.grad_accum,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(data, args.batch_size, shuffle=True))


globals()[f"with_{args.kind}"]()
if dist.get_rank() == 0:
    weights = nn.utils.parameters_to_vector(layers.parameters()).tolist()
    sys.stdout.write(f"WEIGHTS {json.dumps([schedule.last_epoch, *weights])}\n")
dist.barrier()
dist.destroy_process_group()
