"""A training with DiLoCo as for torchft 0.2.0. The test changes only ``torchft`` in its imports."""

import hashlib
import os
import time
from datetime import timedelta
from pathlib import Path

import torch
from torch import nn, optim

# isort: split
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

REPLICA_GROUP_ID = int(os.environ["REPLICA_GROUP_ID"])
LAST = Path(os.environ["LAST"])


def load_state_dict(state):
    model.load_state_dict(state["model"])
    inner.load_state_dict(state["inner"])


def state_dict():
    return {"model": model.state_dict(), "inner": inner.state_dict()}


torch.set_num_threads(1)
torch.manual_seed(REPLICA_GROUP_ID)
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
inner = optim.AdamW(model.parameters(), lr=4e-4)
outer = optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=20)),
    use_async_quorum=False,
    min_replica_size=1,
    load_state_dict=load_state_dict,
    state_dict=state_dict,
    replica_id=f"diloco_{REPLICA_GROUP_ID}",
    timeout=timedelta(seconds=30),
)

with DiLoCo(manager, [model], inner, outer, sync_every=5):
    while not LAST.exists():
        before = manager.current_step()
        x = torch.randn(16, 16)
        inner.zero_grad()
        nn.functional.mse_loss(model(x), x.sin()).backward()
        inner.step()
        if manager.current_step() > before:
            sha256 = hashlib.sha256(
                b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())
            ).hexdigest()
            print(manager.current_step(), manager.num_participants(), sha256, flush=True)
        time.sleep(0.005)
manager.shutdown()
print("done", flush=True)
