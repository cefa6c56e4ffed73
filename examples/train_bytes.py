"""A byte-level GPT learns Python's standard library. The lines with `seamark` or `call` are Seamark's."""

import argparse
import hashlib
import os
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import seamark

CONTEXT, WIDTH, BATCH = 64, 128, 4
# Read once per process: a restart in process only calls train() again.
TEXT = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py")))
steps_executed = []  # by this process, in all calls of train()

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=120)
parser.add_argument("--checkpoint-every", type=int, default=10)
parser.add_argument("--checkpoint-dir", default=os.environ.get("SEAMARK_CHECKPOINT_DIR", "checkpoints"))
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--cpu", action="store_true", help="train on the CPU even if there are GPUs")
options = parser.parse_args()
gpus = 0 if options.cpu else torch.cuda.device_count()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % gpus) if gpus else torch.device("cpu")
backend = "nccl" if gpus >= int(os.environ["LOCAL_WORLD_SIZE"]) else "gloo"  # NCCL needs a GPU for each rank
mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, device=device)


class Layer(nn.TransformerEncoderLayer):
    def forward(self, x):
        return super().forward(x, mask, is_causal=True)


def batch(step, rank):  # depends only on seed, step and rank, so a repeated step sees the same bytes
    random = torch.Generator().manual_seed(options.seed << 48 | step << 16 | rank)
    starts = torch.randint(len(TEXT) - CONTEXT, (BATCH,), generator=random)
    return torch.tensor([list(TEXT[start : start + CONTEXT + 1]) for start in starts], device=device)


def build():
    torch.manual_seed(options.seed)
    layers = [Layer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True) for _ in range(4)]
    model = nn.Sequential(nn.Embedding(256, WIDTH), *layers, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256)).to(device)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), lr=1e-3)}


@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> str:
    if gpus:
        torch.cuda.set_device(device)
    dist.init_process_group(backend)
    rank = dist.get_rank()
    # After a failure, from the memory of the ranks that live. Otherwise from the newest checkpoint, if there is one.
    live = call.live(build, options.checkpoint_dir, every=options.checkpoint_every)
    # Without find_unused_parameters, DDP sums in another order after its first step: a resumed run gets other bits.
    ddp = nn.parallel.DistributedDataParallel(live.model, find_unused_parameters=True)
    if rank == 0:
        print(f"resumed from step {live.step}, on {device.type} over {backend}", flush=True)
    for step in live.steps(options.steps):
        text = batch(step, rank)
        loss = nn.functional.cross_entropy(ddp(text[:, :-1]).transpose(1, 2), text[:, 1:])
        loss.backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)
        steps_executed.append(step)
        if rank == 0 and live.step % 5 == 0:
            print(f"step {live.step} loss {loss.item():.4f}", flush=True)
    weights = sorted(live.model.state_dict().items())
    return hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for _, tensor in weights)).hexdigest()


if __name__ == "__main__":
    sha256 = train()
    if os.environ["RANK"] == "0":
        print(f"executed {len(steps_executed)} steps in this process\nfinal parameters sha256 {sha256}")
