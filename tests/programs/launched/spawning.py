"""``spawning.py spawn|fork [TRAININGS]``: a script that starts its own ranks, and knows nothing of Seamark."""

import json
import socket
import sys

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


def train(rank, port, number):
    dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    torch.set_num_threads(1)
    torch.manual_seed(number)
    rows = torch.randn(48, 8)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 1)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    sampler = DistributedSampler(rows)
    loader, losses = DataLoader(rows, 4, sampler=sampler, num_workers=1, multiprocessing_context="fork"), []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in loader:
            loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    if rank == 0:
        with open(f"result{number or ''}.json", "w") as file:
            json.dump(losses, file)
    dist.destroy_process_group()


if __name__ == "__main__":
    for number in range(int([*sys.argv, 1][2])):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        mp.start_processes(train, (port, number), nprocs=2, start_method=sys.argv[1])
