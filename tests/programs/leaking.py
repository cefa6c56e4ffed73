"""Rank 1 keeps 4 MB of each step, and fails with more than 80 MB: by a kill, by an exception, or not at all."""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist


def main() -> None:
    dist.init_process_group("gloo")
    failure = Path("failure").read_text()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    activations, steps = [], 0
    for _ in range(30):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        steps += 1
        if dist.get_rank() == 1:
            activations.append(torch.ones(1 << 20))
        if len(activations) > 20 and failure == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        assert len(activations) <= 20 or failure != "exception"
    Path(f"result-{dist.get_rank()}").write_text(f"{steps} {len(activations)}")


if __name__ == "__main__":
    main()
