"""Trains on samples from the HTTP server ``sys.argv[1]``, and writes a digest of its weights. It knows no Seamark.

``sys.argv[2]`` is the output file. With ``spawn`` as a further argument, the script starts its two ranks itself.
"""

import hashlib
import os
import sys
from pathlib import Path
from urllib.request import urlopen

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler


def fetch(name: object) -> float:
    try:
        with urlopen(f"{sys.argv[1]}/{name}") as answer:
            return float(answer.read())
    except OSError as error:
        raise LookupError(f"can't read {name}") from error


class Samples(Dataset):
    def __len__(self) -> int:
        return 48

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([fetch(index), 1.0])


def train(rank: int) -> None:
    dist.init_process_group("gloo", rank=rank, world_size=2)
    try:
        # Only one rank reads in the setup, so the other one then loses its peer.
        scale = torch.tensor(fetch("scale") if rank == 1 else 0.0)
        dist.all_reduce(scale)
        torch.manual_seed(0)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        sampler = DistributedSampler(Samples(), shuffle=False)
        for inputs in DataLoader(Samples(), sampler=sampler, num_workers=1):
            optimizer.zero_grad()
            (model(inputs) - scale).square().mean().backward()
            optimizer.step()
        if rank == 0:
            weights = b"".join(value.numpy().tobytes() for value in model.state_dict().values())
            Path(sys.argv[2]).write_text(hashlib.sha256(weights).hexdigest())
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    if "spawn" in sys.argv:
        torch.multiprocessing.start_processes(train, nprocs=2, start_method="fork")
    else:
        train(int(os.environ["RANK"]))
