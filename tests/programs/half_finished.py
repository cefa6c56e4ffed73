"""Runs ``fit`` and ``train`` with shuffled data in one process, and prints the batches of each step.

    half_finished.py DIRECTORY[:STEP] ...

With a step, both fail before it. They save after every third step, and an epoch has eight.
"""

import contextlib
import json
import sys

import lightning.pytorch as lightning
import torch
import transformers
from torch.utils.data import DataLoader

import seamark
from seamark.integrations.lightning import fit
from seamark.integrations.transformers import train

SAMPLES = torch.arange(16.0).unsqueeze(1)


def note(framework, step, batch):
    if str(step) == failing_step:
        raise InterruptedError
    print("BATCH", json.dumps([directory, framework, step, batch.flatten().tolist()]))


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        note("fit", self.global_step, batch + torch.rand(1))
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        note("train", self.state.global_step, inputs["input"])
        return model(**inputs).square().mean()


@seamark.unwrapped
def with_lightning(call: seamark.CallWrapper):
    lightning.seed_everything(7)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, default_root_dir=directory, enable_progress_bar=False)
    fit(trainer, call, Module(), DataLoader(SAMPLES, 2, shuffle=True), every=3)


@seamark.unwrapped
def with_transformers(call: seamark.CallWrapper):
    arguments = transformers.TrainingArguments(
        f"{directory}/trainer",
        use_cpu=True,
        num_train_epochs=3,
        per_device_train_batch_size=2,
        save_steps=3,
        report_to="none",
        disable_tqdm=True,
    )
    train(Trainer(torch.nn.Linear(1, 1), arguments, train_dataset=[{"input": sample} for sample in SAMPLES]), call)


for argument in sys.argv[1:]:
    directory, _, failing_step = argument.partition(":")
    for training in (with_lightning, with_transformers):
        with contextlib.suppress(InterruptedError):
            training()
