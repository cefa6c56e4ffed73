"""``counted_steps.py LOOP DEVICE PARAMETERS``: counts what Seamark's hooks do in each step, on rank 0.

The script keeps a growing list of losses, and its batches are on the device already. ``counts.json`` gets, for each
step: Seamark's calls of any functions, the Python calls among them, its collectives and digests, and the waits for the
GPU. The dataset draws random numbers, as one with augmentation does.
"""

import json
import os
import random
import sys
import threading
import types
import warnings
from collections import Counter

import torch
import torch.distributed as dist

import seamark

LOOP, DEVICE, PARAMETERS, STEPS = sys.argv[1], sys.argv[2], int(sys.argv[3]), 500
OWN = os.path.dirname(seamark.__file__)
KINDS = {"totals": "collectives", "gather": "collectives", "digest_of_batch": "digests", "content_of": "digests"}
# No snapshot looks into a module without a file.
noted = types.ModuleType("noted")
noted.steps = [Counter()]


def count(frame, event, _):
    if event.endswith("call") and frame.f_code.co_filename.startswith(OWN):
        noted.steps[-1]["calls"] += threading.current_thread() is threading.main_thread()
        noted.steps[-1]["python"] += event == "call" and threading.current_thread() is threading.main_thread()
        if event == "call" and (kind := KINDS.get(frame.f_code.co_name)):
            noted.steps[-1][kind] += 1


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.ones(2) for _ in range(PARAMETERS))

    def forward(self, inputs):
        noted.steps.append(Counter())
        return {"loss": (torch.stack(list(self.weights)) * inputs).square().mean()}


class Rows(list):
    def __getitem__(self, index):
        random.random()
        return super().__getitem__(index)


def by_hand():
    wrapped = torch.nn.parallel.DistributedDataParallel(model) if dist.get_world_size() > 1 else model
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=0.01), []
    loader = torch.utils.data.DataLoader(Rows(rows))
    state = seamark.track(None, model=model, optimizer=optimizer) if LOOP == "track" else None
    for _ in state.epochs(1) if state else range(1):
        for batch in state.epoch(loader) if state else loader:
            optimizer.zero_grad()
            (loss := wrapped(**batch)["loss"]).backward()
            optimizer.step()
            losses.append(loss.detach())


def with_trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out", per_device_train_batch_size=1, max_steps=STEPS, use_cpu=True, disable_tqdm=True
    )
    Trainer(model, arguments, train_dataset=Rows(rows * 2)).train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.inner(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    (module := Module()).inner = model
    options = {"enable_progress_bar": False, "logger": False, "accelerator": "cpu", "strategy": "ddp"}
    trainer = lightning.Trainer(max_steps=STEPS, devices=dist.get_world_size(), **options)
    trainer.fit(module, torch.utils.data.DataLoader(Rows(rows * 2)))


dist.init_process_group("gloo")
model, rows = Model().to(DEVICE), [{"inputs": torch.ones(2, device=DEVICE)}] * STEPS
if DEVICE == "cuda":
    torch.cuda.set_sync_debug_mode("warn")
    warnings.simplefilter("always")
    warnings.showwarning = lambda text, *_: noted.steps[-1].update(waits=int("synchronizing" in str(text)))
model.register_forward_pre_hook(lambda *_: sys.setprofile(count))
threading.setprofile(count)
{"trainer": with_trainer, "lightning": with_lightning}.get(LOOP, by_hand)()
sys.setprofile(None)
if dist.get_rank() == 0:
    with open("counts.json", "w") as file:
        json.dump(noted.steps[1:-1], file)
dist.destroy_process_group()
