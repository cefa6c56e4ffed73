"""The Accelerate example of docs/frameworks.md without Seamark, dropout and shuffling.

torchrun --standalone --nproc-per-node 2 unported_accelerate.py [--fp16 | --accumulate]
"""

import hashlib
import itertools
import json
import sys

import torch
from accelerate import Accelerator
from accelerate.utils import GradScalerKwargs, set_seed
from torch import nn
from torch.utils.data import DataLoader

numbers = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))

set_seed(0)
if "--fp16" in sys.argv:
    accelerator = Accelerator(mixed_precision="fp16", kwargs_handlers=[GradScalerKwargs(growth_interval=3)])
else:
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3 if "--accumulate" in sys.argv else 1)
model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 30 * accelerator.num_processes)
model, optimizer, schedule, loader = accelerator.prepare(model, optimizer, schedule, DataLoader(numbers, batch_size=4))
step, skipped = 0, []
for inputs in itertools.chain.from_iterable(itertools.repeat(loader)):
    with accelerator.accumulate(model):
        accelerator.backward((model(inputs) - inputs.sum(1, keepdim=True)).square().mean())
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    if optimizer.step_was_skipped:
        skipped.append(step)
    step += accelerator.sync_gradients
    if step == 30:
        break
content = b"".join(weight.detach().cpu().numpy().tobytes() for weight in model.parameters())
accelerator.print("RESULT", json.dumps([hashlib.sha256(content).hexdigest(), skipped]))
accelerator.end_training()
