"""The custom loop with ``seamark.track``. Its reference is custom_loop.py."""

import torch
from small_training import EPOCHS, Net, evaluate, finish, make_loader, make_optimizer

import seamark

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Net())
loader, (optimizer, scheduler), history = make_loader(), make_optimizer(model), []
state = seamark.track("ckpt", model=model, optimizer=optimizer, scheduler=scheduler)
for epoch in state.epochs(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for rows in state.epoch(loader):
        model(rows)["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    history.append(evaluate(model))
finish(model, history)
torch.distributed.destroy_process_group()
