"""with_loader_workers.py START_METHOD GATE: a training whose workers load one sample only once the file GATE exists."""

import hashlib
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, Dataset

SAMPLES, LATE_SAMPLE, ACCUMULATED = 120, 81, 4


class Samples(Dataset):
    def __init__(self, gate):
        self.gate = gate

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        while index == LATE_SAMPLE and not self.gate.exists():
            time.sleep(0.01)
        return torch.full((4,), index / SAMPLES)


def main():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    loader = DataLoader(Samples(Path(sys.argv[2])), num_workers=1, multiprocessing_context=sys.argv[1])
    for index, batch in enumerate(loader):
        model(batch).square().mean().backward()
        if (index + 1) % ACCUMULATED == 0:
            optimizer.step()
            optimizer.zero_grad()
        print(f"sample {index} is done", flush=True)
    print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())


if __name__ == "__main__":
    main()
