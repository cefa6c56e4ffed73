"""A custom loop with DDP."""

import torch
from small_training import EPOCHS, Net, evaluate, finish, make_loader, make_optimizer

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Net())
loader, (optimizer, scheduler), history = make_loader(), make_optimizer(model), []
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for rows in loader:
        model(rows)["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    history.append(evaluate(model))
finish(model, history)
torch.distributed.destroy_process_group()
