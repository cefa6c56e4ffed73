"""``train.py KIND``: 20 steps on two ranks, written for release 0.3.0. Later releases must run it as it is.

The state is saved in the directory KIND. Each step adds a line to ``steps-RANK``, and ``weights.json`` gets the result.
With the variable SLOW, the steps from the tenth on take a second, which gives the time for a SIGTERM.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import seamark

KIND, STEPS = sys.argv[1], 20
DATA = torch.rand(40, 4, generator=torch.Generator().manual_seed(1))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1))

    def forward(self, x):
        steps = Path(f"steps-{os.environ['RANK']}")
        with steps.open("a") as file:
            file.write("step\n")
        if os.environ.get("SLOW") and steps.read_text().count("\n") >= 10:
            time.sleep(1.0)
        # The noise makes the result depend on the saved random numbers. Those of dropout differ between processors.
        return {"loss": (self.layers(x + torch.rand_like(x)) - x.sum(1, keepdim=True)).square().mean()}


def build():
    model = Model()
    if KIND.endswith("fsdp"):
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    return {"model": model, "optimizer": optimizer, "schedule": torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)}


def parallel(model):
    return model if KIND.endswith("fsdp") else DistributedDataParallel(model)


def loader():
    return DataLoader(DATA, batch_size=3, sampler=DistributedSampler(DATA))


def with_track():
    dist.init_process_group("gloo")
    model, optimizer, schedule = build().values()
    wrapped = parallel(model)
    state = seamark.track(KIND, model=wrapped, optimizer=optimizer, schedule=schedule)
    batches = state.data(loader())
    for _ in state.steps(STEPS):
        wrapped(next(batches))["loss"].backward()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    report(model)
    dist.destroy_process_group()


def with_live_state(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    live = call.live(build, KIND)
    wrapped, batches = parallel(live.model), live.data(loader())
    for _ in live.steps(STEPS):
        wrapped(next(batches))["loss"].backward()
        live.commit(live.optimizer.step, live.schedule.step, live.optimizer.zero_grad)
    report(live.model)


def with_transformers(call: seamark.CallWrapper = None):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        KIND,
        max_steps=STEPS,
        per_device_train_batch_size=3,
        learning_rate=0.05,
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(Model(), arguments, train_dataset=[{"x": x} for x in DATA])
    if call is None:
        trainer.train()
    else:
        from seamark.integrations.transformers import train

        train(trainer, call)
    report(trainer.model)


def with_lightning(call: seamark.CallWrapper = None):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, x, index):
            return self.model(x)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, default_root_dir=KIND, **quiet
    )
    module, batches = Module(), DataLoader(DATA, batch_size=3)
    if call is None:
        trainer.fit(module, batches)
    else:
        from seamark.integrations.lightning import fit

        fit(trainer, call, module, batches)
    report(module)


def report(model):
    whole = [weight.full_tensor() if KIND.endswith("fsdp") else weight for weight in model.parameters()]
    if os.environ["RANK"] == "0":
        Path("weights.json").write_text(json.dumps(torch.cat([weight.flatten() for weight in whole]).tolist()))


{
    "track-ddp": with_track,
    "track-fsdp": with_track,
    "live-ddp": seamark.Wrapper()(with_live_state),
    "live-fsdp": seamark.Wrapper()(with_live_state),
    "auto-resume-transformers": with_transformers,
    "auto-resume-lightning": with_lightning,
    "train": seamark.Wrapper()(with_transformers),
    "fit": seamark.Wrapper()(with_lightning),
}[KIND]()
