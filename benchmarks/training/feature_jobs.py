"""``feature_jobs.py KIND SCALE``: the tiny trainings of ``features.py``. Each prints the CPU time of its iterations."""

import dataclasses
import itertools
import os
import statistics
import sys
import time

import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

ROWS, LAYERS, TIMED = 150, 5, 40
YOUNG_STEPS = 220
"""A run takes a snapshot in each of its first 200 steps at most."""
STEPS = YOUNG_STEPS + TIMED


@dataclasses.dataclass
class Score:
    """The result of an epoch, as an object of the script."""

    epoch: int
    loss: float


HISTORIES = {
    "floats": lambda epoch, loss: loss.item(),
    "dicts": lambda epoch, loss: {"epoch": epoch, "loss": loss.item()},
    "tensors": lambda epoch, loss: loss.detach().clone(),
    "objects": lambda epoch, loss: Score(epoch, np.float32(loss.item())),
}


def tick() -> None:
    """Notes the main thread's CPU time in the environment, where it adds nothing to the script's state."""
    os.environ["TICKS"] = f"{os.environ.get('TICKS', '')} {time.thread_time():.6f}"


def take_times() -> list[float]:
    """Returns the seconds between the ticks since the last call."""
    ticks = map(float, os.environ.pop("TICKS").split())
    return [after - before for before, after in itertools.pairwise(ticks)]


def report(name: str, times: list[float]) -> None:
    """Prints the median of ``times``."""
    print(f"FIGURE {name}: {statistics.median(times):.6f}", flush=True)


def layers(count: int) -> torch.nn.Module:
    """Returns a model whose computation takes almost no time."""
    return torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(count)))


def train_epochs(rows: int) -> None:
    """Trains for epochs of two batches and a validation, beside each kind of history with ``rows`` rows."""
    model = layers(3)
    optimizer = torch.optim.AdamW(model.parameters())
    train = DataLoader(TensorDataset(torch.randn(16, 8)), 8, shuffle=True)
    valid = DataLoader(TensorDataset(torch.randn(8, 8)), 8)
    history = []
    kinds = ["floats"] * (YOUNG_STEPS // 2) + [kind for kind in HISTORIES for _ in range(TIMED)]
    for epoch, kind in enumerate(kinds):
        tick()
        for (batch,) in train:
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            loss = sum(model(batch).square().mean() for (batch,) in valid)
        if not epoch or kind != kinds[epoch - 1]:
            history[:] = [HISTORIES[kind](epoch, loss) for _ in range(rows)]
        history[-1] = HISTORIES[kind](epoch, loss)
    tick()
    for kind, times in zip(HISTORIES, itertools.batched(take_times()[YOUNG_STEPS // 2 :], TIMED), strict=True):
        report(f"epoch, history of {kind}", list(times))


def train_with_transformers(count: int) -> None:
    """Trains a model of ``count`` layers with ``Trainer``."""
    import transformers

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers(count)

        def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": self.layers(x).square().mean()}

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            tick()

    options = {"use_cpu": True, "report_to": [], "save_strategy": "no", "disable_tqdm": True}
    arguments = transformers.TrainingArguments("trained", max_steps=STEPS, **options)
    samples = [{"x": x} for x in torch.randn(8 * STEPS, 8)]
    transformers.Trainer(Model(), arguments, train_dataset=samples, callbacks=[Clock()]).train()
    times = take_times()
    report("step of Trainer, young", times[:TIMED])
    report("step of Trainer", times[-TIMED:])


def train_with_lightning(count: int) -> None:
    """Trains a model of ``count`` layers with Lightning."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers(count)

        def training_step(self, batch: list[torch.Tensor], _: int) -> torch.Tensor:
            tick()
            return self.layers(batch[0]).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), fused=True)

    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cpu", barebones=True)
    trainer.fit(Model(), DataLoader(TensorDataset(torch.randn(8 * STEPS, 8)), 8, shuffle=True))
    report("step of Lightning", take_times()[-TIMED:])


def train_and_write(scale: int) -> None:
    """Leaves 20 MB of weights, 200 files and 20,000 lines of output for each unit of ``scale``."""
    model = torch.nn.Linear(4, 1)
    model.large = torch.nn.ParameterList(torch.randn(50_000) for _ in range(100 * scale))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    os.makedirs("out", exist_ok=True)
    for step in range(10):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        for number in range(20 * scale):
            with open(f"out/{step}-{number}.txt", "w") as file:
                file.write(f"{step} {number}\n" * 200)
        for number in range(2_000 * scale):
            print(f"step {step}, sample {number}: loss 0.123456, and some more words of an ordinary line")


if __name__ == "__main__":
    torch.manual_seed(0)
    scale = int(sys.argv[2])
    if sys.argv[1] == "epochs":
        train_epochs(ROWS * scale)
    elif sys.argv[1] == "trainers":
        train_with_transformers(LAYERS * scale)
        train_with_lightning(LAYERS * scale)
    else:
        train_and_write(scale)
