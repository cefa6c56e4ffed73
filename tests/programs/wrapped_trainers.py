"""Two stages with Lightning and one with transformers, with dropout and shuffling, on two ranks.

    wrapped_trainers.py HOME plain
    wrapped_trainers.py HOME wrapped [HOW:RANK:STEP ...]

In each framework, that rank fails once in that step, or at the ``end``. HOW is raise, kill or term.
"""

import json
import os
import signal
import sys
from pathlib import Path

import lightning.pytorch as lightning
import torch
import transformers
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader

import seamark
from seamark.integrations.lightning import fit
from seamark.integrations.transformers import train

HOME, MODE, *FAULTS = sys.argv[1:]
SAMPLES = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


def fail(framework, step):
    for how in ("raise", "kill", "term"):
        fault = f"{how}:{os.environ['RANK']}:{step}"
        marker = Path(f"fault {fault} of {framework}")
        if fault in FAULTS and not marker.exists():
            marker.touch()
            if how == "raise":
                raise ValueError("the fault of the test")
            os.kill(os.getpid(), signal.SIGKILL if how == "kill" else signal.SIGTERM)


def report(framework, model, **more):
    result = {
        "weights": [weight.tolist() for weight in model.parameters()],
        "next number": torch.rand(1).item(),
        **more,
    }
    Path(f"result of {framework} on rank {os.environ['RANK']}").write_text(json.dumps(result))


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))

    def forward(self, inputs):
        return {"loss": (self.layers(inputs) - inputs.sum(1, keepdim=True)).square().mean()}


class Module(lightning.LightningModule):
    def __init__(self, network):
        super().__init__()
        self.network = network

    def training_step(self, batch):
        fail("Lightning", self.global_step)
        loss = self.network(batch)["loss"]
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


class Failing(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        fail("transformers", state.global_step)


def with_lightning(call: seamark.CallWrapper = None):
    lightning.seed_everything(0)
    network = Network()
    for epochs in (2, 5):
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_epochs=epochs,
            logger=CSVLogger("logs", flush_logs_every_n_steps=2),
            log_every_n_steps=1,
            enable_progress_bar=False,
        )
        loader = DataLoader(SAMPLES, 4, shuffle=True)
        if call:
            fit(trainer, call, Module(network), loader, every=5)
        else:
            trainer.fit(Module(network), loader)
    fail("Lightning", "end")
    trainer.strategy.barrier()
    logs = {str(path): path.read_text() for path in Path("logs").rglob("*.csv")}
    report("Lightning", network, logs=logs, checkpoints=sorted(map(str, Path("logs").rglob("*.ckpt"))))


def with_transformers(call: seamark.CallWrapper = None):
    transformers.set_seed(0)
    arguments = transformers.TrainingArguments(
        "trainer",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=20,
        per_device_train_batch_size=4,
        save_steps=5,
        logging_steps=3,
        report_to="none",
        disable_tqdm=True,
    )
    data = [{"inputs": sample} for sample in SAMPLES]
    trainer = transformers.Trainer(Network(), arguments, train_dataset=data, callbacks=[Failing()])
    output = train(trainer, call) if call else trainer.train()
    fail("transformers", "end")
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    report("transformers", trainer.model, losses=losses, mean_loss=output.training_loss)


if __name__ == "__main__":
    Path(HOME).mkdir(exist_ok=True)
    os.chdir(HOME)
    for training in (with_lightning, with_transformers):
        if MODE == "wrapped":
            seamark.Wrapper()(training)()
        else:
            training()
