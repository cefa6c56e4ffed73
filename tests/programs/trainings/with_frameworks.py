"""Trainings with transformers, Lightning, Accelerate and torchmetrics: ``with_frameworks.py FUNCTION``"""

import sys

import lightning.pytorch as lightning
import torch
import torchmetrics
import transformers
from accelerate import Accelerator
from parts import SAMPLES, STEPS, batch, ddp, loss_of, network, with_adam
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import seamark
from seamark.integrations.accelerate import live_state
from seamark.integrations.lightning import fit
from seamark.integrations.transformers import train


class WithLoss(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network(torch.nn.Dropout(0.1))

    def forward(self, inputs):
        return {"loss": loss_of(self.layers, inputs)}


def trainer(call):
    arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=STEPS, save_steps=5, report_to="none")
    trainer = transformers.Trainer(WithLoss(), arguments, train_dataset=[{"inputs": sample} for sample in SAMPLES])
    train(trainer, call)
    trainer.save_model("trained")


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network(torch.nn.BatchNorm1d(8))

    def training_step(self, inputs):
        return loss_of(self.layers, inputs)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


class WithPlateau(Module):
    def validation_step(self, inputs):
        self.log("loss", loss_of(self.layers, inputs), sync_dist=True)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.8)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss"}}


class Sharded(Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def configure_model(self):
        torch.distributed.fsdp.fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])


def with_lightning(call, model=None, *validation, strategy="ddp"):
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=4)
    fit(trainer, call, model or Module(), DataLoader(SAMPLES, 4, shuffle=True), *validation, every=4)


def lightning_plateau(call):
    with_lightning(call, WithPlateau(), DataLoader(SAMPLES, 12))


def lightning_model_parallel(call):
    strategy = lightning.strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    with_lightning(call, Sharded(), strategy=strategy)


def accelerate(call):
    def build():
        objects = with_adam()
        return {**objects, "schedule": lr_scheduler.LinearLR(objects["optimizer"], 1.0, 0.1, 2 * STEPS)}

    accelerator = Accelerator(cpu=True)
    live = live_state(accelerator, call, build, "ckpt")
    model, optimizer, schedule = accelerator.prepare(live.model, live.optimizer, live.schedule)
    batches = live.data(accelerator.prepare(DataLoader(SAMPLES, 4, shuffle=True)))
    for _ in live.steps(STEPS):
        accelerator.backward(loss_of(model, next(batches)))
        live.commit(optimizer.step, schedule.step, optimizer.zero_grad)


def metric(call):
    torch.distributed.init_process_group("gloo")
    live = call.live(lambda: {**with_adam(), "losses": torchmetrics.MeanMetric()}, "ckpt")
    model = ddp(live.model)
    for step in live.steps(STEPS):
        (loss := loss_of(model, batch(step))).backward()
        live.losses.update(loss.detach())
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


@seamark.Wrapper()
def main(call: seamark.CallWrapper):
    globals()[sys.argv[1]](call)


if __name__ == "__main__":
    main()
