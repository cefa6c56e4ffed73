"""What the scripts of all adapters share: six epochs of eight steps, with a state that is slow to copy."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, RANK = 6, int(os.environ["RANK"])
ROWS, HELD_OUT = torch.randn(72, 8, generator=torch.Generator().manual_seed(1)).split(64)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 2))

    def forward(self, rows):
        return {"loss": nn.functional.mse_loss(self.layers(rows), 3 * rows[:, :2])}

    def get_extra_state(self):
        """Takes as long as a snapshot of a large state, so that with the default settings few steps get one."""
        if sys._getframe(1).f_globals["__name__"].startswith("seamark."):
            time.sleep(0.5)
        return torch.zeros(1)

    def set_extra_state(self, _):
        sys.audit("test.restore")


def make_loader():
    return DataLoader(ROWS, 8 // int(os.environ["WORLD_SIZE"]), sampler=DistributedSampler(ROWS))


def make_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)


def evaluate(model):
    model.eval()
    with torch.no_grad():
        loss = model(HELD_OUT)["loss"].item()
    model.train()
    return loss


def finish(model, history):
    result = {"weights": [weight.tolist() for weight in model.parameters()], "history": history}
    Path(f"result-{RANK}.json").write_text(json.dumps(result))
