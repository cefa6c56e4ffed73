"""A byte-level GPT, sharded by FSDP2, learns Python's standard library. It is a plain script for torchrun."""

import argparse
import hashlib
import os
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

CONTEXT, WIDTH, BATCH = 64, 128, 4
TEXT = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py")))

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=120)
parser.add_argument("--cpu", action="store_true", help="train on the CPU even if each rank has a GPU")
options = parser.parse_args()

device = "cuda" if not options.cpu and torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]) else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")
rank, mesh = dist.get_rank(), init_device_mesh(device, (dist.get_world_size(),))
mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, device=device)


class Layer(nn.TransformerEncoderLayer):
    def forward(self, x):
        return super().forward(x, mask, is_causal=True)


def random_text():
    starts = torch.randint(len(TEXT) - CONTEXT, (BATCH,))
    return torch.tensor([list(TEXT[start : start + CONTEXT + 1]) for start in starts], device=device)


torch.manual_seed(0)
layers = [Layer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True) for _ in range(2)]
model = nn.Sequential(nn.Embedding(256, WIDTH), *layers, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256)).to(device)
for module in (*layers, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.1, total_iters=40)
torch.manual_seed(1 + rank)  # Each rank draws other texts.

for step in range(options.steps):
    text = random_text()
    loss = nn.functional.cross_entropy(model(text[:, :-1]).transpose(1, 2), text[:, 1:])
    loss.backward()
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()
    if rank == 0 and (step + 1) % 5 == 0:
        print(f"step {step + 1} loss {loss.item():.4f}", flush=True)

weights = b"".join(parameter.full_tensor().detach().cpu().numpy().tobytes() for parameter in model.parameters())
if rank == 0:
    print(f"final parameters sha256 {hashlib.sha256(weights).hexdigest()}")
dist.destroy_process_group()
